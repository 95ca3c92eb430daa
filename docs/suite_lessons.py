"""What follows from the results of the suite, and what does not. Read these texts again after `make suite`."""

# The situation, the method to take, and the task that shows it.
ADVICE = [
    ("The times of gradients vary, on 64 nodes", "DADAO if they vary moderately, and otherwise OPAPC", "stragglers"),
    ("They vary by a typical factor of 2.7, on 196 nodes", "DADAO", "stragglers-196"),
    ("Links lose messages", "DADAO, if a failed exchange takes no time", "lost-messages"),
    ("Messages are expensive, and the graph is dense", "DADAO with SDP rates, if gradients are cheap", "density"),
    ("Messages are expensive, and the graph is sparse", "LED on a spanning tree", "density"),
    ("Links are thin, and the latency is below twice the time to send a model", "compressed DProxSGT", "latency"),
    ("Links are thin, and the latency is longer", "DProxSGT without compression", "latency"),
    (
        "Every message must be private, and the problem is convex",
        "private D-SGD; DIFF2 ties",
        "epsilon",
    ),
    ("The same for a non-convex problem", "private D-SGD with a decaying step; DIFF2 ties", "private"),
    (
        "The same with few or many records for each parameter",
        "private D-SGD with a decaying step; DIFF2 ties",
        "records",
    ),
    ("A classifier is attacked with few queries", "FZooS, which is ahead", "attack"),
    ("Only slow function values are known, with a server", "`fd_sgd` along coordinates", "query-time"),
    (
        "Only function values are known, on a graph",
        "FedZO along coordinates; FZooS may save queries, but sends far more bytes",
        "black-box",
    ),
    ("A training must balance its experts", "a bias or an auxiliary loss; both need a tuned strength", "bias-or-loss"),
    ("Hosts balance their experts", "a global sum, or else gossip on a well-connected graph", "experts"),
    (
        "The same if the latency limits their steps",
        "gossip on a ring, which loses some score on many hosts",
        "experts-seconds",
    ),
    ("The problem is ill-conditioned, and messages are expensive", "LED, OPAPC or the continuized method", "quadratic"),
    ("Gradients are expensive", "OPAPC", "logistic"),
    (
        "The graph has a bottleneck",
        "exact diffusion, NIDS, or the continuized method if local problems are cheap",
        "barbell",
    ),
    (
        "The same, with an asynchronous method",
        "SDP rates, with the continuized method if local problems are cheap, and otherwise with DADAO",
        "barbell-sdp",
    ),
    ("The objective has an l1 term, and bytes are expensive", "compressed DProxSGT, which is ahead by 15 %", "sparse"),
    (
        "A neural network is trained on a graph, with few bytes",
        "A2CiD2 or DADAO; CHOCO-SGD or LEAD for fewer gradients",
        "network",
    ),
    ("A server has clients with very different data", "DiLoCo, FedDyn or FedAvgM", "federated"),
]

LESSONS = {
    "stragglers": """The key is the spread, the standard deviation of the logarithm of a gradient's time.
        **DADAO wins at the spread 0.5,** ties with OPAPC at 0.1 and 1, and loses at 1.5. It always has three to seven times
        the communications. OPAPC needs only nine gradients on each node, so its nodes seldom wait. DADAO's
        tuned `schedule.ratio` is below 1, so these values may diverge on other data.

        The synchronous rivals are the accelerated OPAPC, and NIDS and LED, which send one model in a round. ASY-SONATA
        is the only other asynchronous method with plain gradients that converges to the minimiser. A2CiD2, gossip SGD
        and SWIFT are left out, because they only reach a neighbourhood of it, as on [`quadratic`](quadratic.md).""",
    "stragglers-196": """DADAO wins on this larger graph, with 3.3 times the communications of OPAPC. A synchronous round
        waits for the slowest of more nodes. DADAO's tuned values may diverge on other data, as in
        [`stragglers`](stragglers.md). The rivals are those of that task, except for ASY-SONATA, which was slowest
        there and takes long to simulate.""",
    "lost-messages": """**DADAO wins at every share.** Losses hardly slow it down, because a failed exchange takes no
        time in this model, and it gossips as fast as the links allow. DProxSGT and Push-DIGing need 2.6 times as long
        if 60 % of the exchanges fail. A failed exchange fails in both directions, except for the one-way messages of
        ASY-SONATA.

        The rivals are exact methods that accept failing links. DProxSGT stands for gradient tracking, which it equals
        here. OPAPC, NIDS and LED need fixed graphs, so they are missing, although they may be faster without losses.""",
    "bias-or-loss": """**The bias ties with a tuned auxiliary loss.** Their best values of MaxVio on held-out text are 0.16
        and 0.23, with quartiles that touch, and the same loss. The bias needs the right rate: it lags behind at the
        paper's 0.001, and is worse again from 0.016 on. The auxiliary loss balances well for all weights from 0.016 on,
        and does no visible harm.

        This does not refute the paper, which trains a billion parameters for far more than these 150 steps. Its gain of
        0.006 nats is smaller than the spread of these seeds. The figure shows both grids in full, with medians and
        quartiles, so this task has no separate tuning seeds or stored baselines.""",
    "experts": """The key is the number of hosts. **After equal steps, gossip balances about as well as the global
        sum,** and sends 2 to 11 times its bytes. One token changes MaxVio by 0.004, so the medians of a panel differ by
        at most four tokens. The global sum is last on 16 hosts, where it has only one tuning. There, `local loads` has the update
        rate that was tuned for 4 hosts. On 64 hosts, an exponential graph still keeps the score of the optimum, whereas a ring loses
        1.4 % of it within these 150 steps. Local loads can balance the experts, too, but they lose up to 4 % of the
        score, which MaxVio does not show. They need no messages.

        All variants use the sign rule of the paper with a tuned rate, so that only the source of the loads differs. To
        try another rule, add `algorithm.kind=router_replay algorithm.bias_sync=gossip algorithm.bias_rule=prop`.""",
    "experts-seconds": """The key is the number of hosts. **Gossip on a ring needs less than half the time of a global sum,**
        mainly because a step waits for one delay, and a sum through a server for two. On 64 hosts, the ring is faster
        still, but it has lost 3 % of the score when it reaches the target. The tuned rates are large, so MaxVio may rise
        above the target again.

        These steps only exchange loads. A real training also sends tokens and gradients to all hosts, so it gains far
        less. Local loads are left out, because they take no time at all; [`experts`](experts.md) shows their price.""",
    "density": """The SDP's rates save 17 to 46 % of the communications of the free `degree` rates, and 29 to 61 % of
        those of uniform rates, which plain `dadao` has. These shares depend on the tuning, by about 6 points.

        The SDP gains most on sparse graphs. But there, LED on a spanning tree needs still fewer communications. DADAO
        with SDP rates wins at the radius 0.5, and is ahead at 0.8, where the tuning of its best synchronous rival has not settled. On
        both graphs, it computes at least ten times the gradients of any synchronous rival, because the tuning does not
        count them. The problem is well-conditioned, so acceleration has little to gain.

        The rivals are OPAPC and LED, which communicate least on `quadratic` among the methods with plain gradients. A
        synchronous method pays for every edge in every round, so both also run on a tree.""",
    "latency": """Compressed DProxSGT sends about two fifths of the bytes of DProxSGT, but needs almost four times its
        communications, each of which waits for the latency. So compression pays until the latency is about twice the
        time to send a model.

        The rivals are the exact methods with a proximal step that lead on `sparse`, and EXTRA as their usual baseline.
        None of them compresses: LEAD and BEER have no proximal step, and CHOCO-SGD is not exact. The compressor, top-k
        with a fifth of the numbers, is not tuned.""",
    "epsilon": """**DIFF2 has no win on this task.** On the graph, it ties with `dp_gossip` at every epsilon, and sends
        twice its bytes. At epsilon 3 and 10, both of its forms have the period 1, which uses no differences.
        DIFF2's gain in theory is for non-convex problems and many rounds, whereas
        this problem is convex and has 100 rounds. [`records`](records.md) has a non-convex one.

        The noise between seeds is as large as most differences, and can mislead the search. Four rows have values from
        further searches, which are two to three times as good on nine other seeds: `diff2_gd` at epsilon 3 and 10, and `dp_gd`
        and `diff2_gossip` at 10. These values come from searches with 128 trials, partly those of their rivals. So the four
        rows had more effort than the others.

        The rivals are private D-SGD, which is the only other private method on a graph, and the baselines of the DIFF2
        paper with a server. These epsilons do not cover the tuning.""",
    "records": """**DIFF2 ties with private D-SGD for every number of records,** and sends twice its bytes. Both are well
        ahead of a constant step, which the rivals in DIFF2's paper have. The gain comes from the decay: the best DIFF2
        always has the period 1, so it uses no differences. The paper has 2,000 rounds, and this task only 200.

        DIFF2's medians are up to twice those of private D-SGD, but five seeds do not prove a difference. This epsilon does not cover the tuning.""",
    "attack": """**FZooS is ahead after these few queries,** but sends five times the bytes of `fd_sgd`. Its tuning selects
        a single local step.

        This task was chosen because it suits FZooS, which loses on [`query-time`](query-time.md). The rivals are FedZO
        and SCAFFOLD from its paper, and single steps with finite differences along random directions or coordinates.
        Methods that are made for attacks, such as a greedy search over the pixels, are missing and may be better.""",
    "query-time": """The key `gradient_seconds` is the time of a query. **FZooS wins nowhere on this task.** With the
        slowest queries, it needs 36 % of the queries of SCAFFOLD and 24 % of those of FedZO, the rivals in its paper. But `fd_sgd`,
        which takes one step with finite differences in each round, is faster for every query time if its differences follow
        the coordinates.

        **One exact gradient step solves this quadratic,** because the mean Hessian is a multiple of the identity. So
        `fd_sgd` with differences along all 30 coordinates needs only 310 queries. SciPy's
        central solver COBYQA needs 320, if it pays five queries for each value of the mean (`python -m
        benchmarks.central_solver`). But it waits for the clients 64 times.

        At 0.003 s, FZooS has values from a further search, which are 2.6 times as fast on nine other seeds as those
        of its search. SCAFFOLD's time depends strongly on the seed. At 0.03 s, FZooS is faster than it on those nine.

        The seconds leave out the time in which FZooS fits its Gaussian processes. It has 1,000 features instead of
        10,000, which makes the task affordable.""",
    "quadratic": """Acceleration and local steps both save more than half of the communications of NIDS, and OPAPC needs
        by far the fewest gradients. Its curve oscillates, and may leave the target again. LT-ADMM is close to the
        leaders, but needs six times the gradients of LED. On this small ring, the step size limits
        many methods more than the graph does, so they tie near 1,630. DADAO never waits for a slow node, which only
        counts in [`stragglers`](stragglers.md).""",
    "logistic": """Several gossip steps for each gradient pay off here. OPAPC needs little more than half the gradients
        of NIDS, with similar communications. `prox_gt_sa` ties with OPAPC, but communicates 16 times as often. Dual
        methods are left out, because gradients do not count their work.""",
    "barbell": """The continuized method communicates least, but solves two local problems for each exchange. With plain
        gradients, take exact diffusion or NIDS. LT-ADMM saves one of their 34 rounds, but computes 15 times their
        gradients. Gradient tracking needs almost five times their communications.""",
    "barbell-sdp": """These rates save 54 % of the communications of DADAO on [`barbell`](barbell.md), and 42 % of those
        of the continuized method. These shares may be somewhat too high, because `barbell` has only one tuning seed.
        The gain comes from the bottleneck: on a ring, uniform rates are already optimal.
        DADAO still needs more communications than exact diffusion does there, and far more gradients. Methods without
        gossip rates are left out, because their results are those of `barbell`.""",
    "sparse": """Compression saves two thirds of the bytes of DProxSGT. The lead over exact diffusion, which does not
        compress, is small, and costs almost four times the communications. So it may vanish if latency matters.""",
    "network": """Compression and rare communication both beat plain gossip after equal bytes. The three asynchronous
        leaders tie. They and ProxSkip communicate as rarely as the search allows, so
        they use three to five times the gradients of LEAD and CHOCO-SGD, and might gain from still rarer exchanges.
        Other methods have at most two local steps.

        The theory of DADAO does not cover networks, and that of LEAD does not cover top-k. This is the training loss
        of the mean model, which says nothing about generalisation.""",
    "federated": """FedDyn and a server with momentum are ahead of FedAvg. The searches of FedProx and MOON set their
        additional terms to 0, so both are FedAvg with another step. EF21 and DIANA have no local steps, so a comparison
        after equally many rounds does not suit them. Twelve rounds only show the early phase of a training.""",
    "private": """**DIFF2 ties with private D-SGD,** and sends twice its bytes. It has the lower median on these five seeds,
        and the higher one on nine others. Its tuning selects the period 1, so it uses no differences, and only its tracking
        of the mean gradient sets it apart.

        Both methods start with steps that are too large to converge, and only settle as these decay. The values
        therefore suit no other horizon. This epsilon does not cover the tuning.""",
    "black-box": """**FZooS has the lowest median after these 2,500 queries, but five seeds do not prove a lead.** Its curve
        passes that of its best rival after about half of the queries. It sends 1,600 times the bytes, and fits Gaussian processes, so it only suits expensive
        functions. A smooth quadratic with ten variables is easy for a surrogate, and FZooS loses on the larger one of
        [`query-time`](query-time.md).

        The only other method for graphs is FedZO. It runs with its default of Adam and random directions, and with
        plain steps along coordinates. All methods have two local steps, and FZooS is not given the `noise_level`. Its
        error finally fluctuates between 0.0002 and 0.0016, so a single run ends elsewhere on another processor.""",
}
