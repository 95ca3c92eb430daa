# yaml-language-server: $schema=../fedsim/schema.json
name: diff2-trust
claim: >-
  Noise that cancels along edges brings a torus of 64 nodes near a trusted server. On Adult at epsilon 0.3, with tuned
  steps, private gradient descent reaches the loss 0.327 with a server, 0.331 with pairwise noise against one curious
  node, and 0.375 with local noise. The nodes' test accuracies are 84.6 %, 84.0 % and 82.6 %, and a constant has 76.0 %:
  `fedsim plot FOLDER --metric node_test_accuracy`. The nine mixings of a round send 18 times the server's bytes. Six
  accelerated steps reach the same loss. (Five minutes; first run `fedsim data get adult`.)
seeds: 3
topology: {kind: torus, rows: 8, columns: 8}
problem:
  kind: logistic
  l2: 1.0e-5
  data:
    kind: adult
    bias: true
    held_out: 0.2
    ranges:  # from the code book of the census
      age: [15, 100]
      education-num: [1, 16]
      capital-gain: [0, 20000]
      capital-loss: [0, 5000]
      hours-per-week: [0, 100]
      sex: [Female, Male]
      race: [Amer-Indian-Eskimo, Asian-Pac-Islander, Black, Other, White]
      relationship: [Husband, Not-in-family, Other-relative, Own-child, Unmarried, Wife]
      workclass: [Federal-gov, Local-gov, Never-worked, Private, Self-emp-inc, Self-emp-not-inc, State-gov, Without-pay]
      marital-status: [Divorced, Married-AF-spouse, Married-civ-spouse, Married-spouse-absent, Never-married, Separated,
        Widowed]
      occupation: [Adm-clerical, Armed-Forces, Craft-repair, Exec-managerial, Farming-fishing, Handlers-cleaners,
        Machine-op-inspct, Other-service, Priv-house-serv, Prof-specialty, Protective-serv, Sales, Tech-support,
        Transport-moving]
      education: [10th, 11th, 12th, 1st-4th, 5th-6th, 7th-8th, 9th, Assoc-acdm, Assoc-voc, Bachelors, Doctorate,
        HS-grad, Masters, Preschool, Prof-school, Some-college]
      native-country: [Cambodia, Canada, China, Columbia, Cuba, Dominican-Republic, Ecuador, El-Salvador, England,
        France, Germany, Greece, Guatemala, Haiti, Holand-Netherlands, Honduras, Hong, Hungary, India, Iran, Ireland,
        Italy, Jamaica, Japan, Laos, Mexico, Nicaragua, Outlying-US(Guam-USVI-etc), Peru, Philippines, Poland, Portugal,
        Puerto-Rico, Scotland, South, Taiwan, Thailand, Trinadad&Tobago, United-States, Vietnam, Yugoslavia]
algorithm: {kind: dp_gossip, eta: 0.5, clip_grad: 2.0, gossip: auto}
privacy: {epsilon: 0.3, delta: 1.0e-5}
schedule: {horizon: 100}
record: {every: 10, metrics: [loss, node_test_accuracy]}
sweep: {algorithm.eta: [0.125, 0.25, 0.5, 1, 2, 4]}
select: {metric: loss, seeds: [100, 101]}
variants:
  trusted server:
    topology: {kind: server, n: 64}
    algorithm: {kind: dp_gd, eta: 0.5, clip_grad: 2.0}
  torus, local noise: {privacy.trust: local}
  torus, pairwise noise: {privacy.trust: pairwise}
  torus, pairwise noise, accelerated: {privacy.trust: pairwise, mixing.chebyshev: auto}
short:
  topology: {kind: torus, rows: 3, columns: 3}
  problem.data: {kind: breast_cancer, normalise: rows, bias: true, held_out: 0.2}
  sweep.algorithm.eta: [0.5]
  select.seeds: [100]
  schedule.horizon: 2
  seeds: 1
