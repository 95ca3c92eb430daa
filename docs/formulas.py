r"""Formulas of the algorithm pages in LaTeX.

The docstring of an algorithm has the same formulas as plain text, so that they can be read next to the code. Each
string here replaces one indented block of that docstring, in order. Names follow the docstrings: `g^-` is the value of
the round before, `x^+` that of the next round, and `\hat x` a public copy that all neighbours know.
"""

FORMULAS: dict[str, list[str]] = {
    "fednl": [
        r"""\begin{aligned}
D_i &= \nabla^2 f_i(x) - H_i, \quad l_i = \Vert D_i \Vert_F, \quad S_i = \mathrm{rank}_r(D_i) \\
x^+ &= x - (H + \bar l I)^{-1} \bar g, \quad H_i^+ = H_i + S_i, \quad H^+ = H + \bar S
\end{aligned}""",
    ],
    "dane": [
        r"""x^+ = \frac1n \sum_i \arg\min_u f_i(u) - (g_i - \eta \bar g)^\top u + \frac{\mu}{2} \Vert u - x \Vert^2,
\quad g_i = \nabla f_i(x)""",
    ],
    "fltrust": [
        r"""t_i = \max(0, \cos(g_i, g_0)), \quad
x^+ = x + \alpha \frac{\Vert g_0 \Vert}{\sum_i t_i} \sum_i t_i \frac{g_i}{\Vert g_i \Vert}""",
    ],
    "sign_sgd": [
        r"""m_i^+ = \beta m_i + (1 - \beta) g_i, \quad x^+ = x - \eta\,\mathrm{sign} \sum_i \mathrm{sign}(m_i^+)""",
    ],
    "extragradient": [r"""z^+ = W P(z - \eta F(P(z - \eta F(z))))"""],
    "fednest": [
        r"""\begin{aligned}
T \text{ times, } \tau \text{ steps:}\quad & y_i \leftarrow y_i
- \beta (\nabla_y g_i(y_i) - \nabla_y g_i(y) + \nabla_y g(y)) \\
& p = \frac1l \sum_{j=0}^{N-1} (I - \nabla^2_{yy} g / l)^j \nabla_y f, \quad
h = \frac1n \sum_i (\nabla_x f_i - \nabla^2_{xy} g_i\,p) \\
\tau \text{ steps:}\quad & x_i \leftarrow x_i - \alpha (\nabla_x f_i(x_i) - \nabla_x f_i(x) + h)
\end{aligned}""",
    ],
    "dual_diffusion": [
        r"""\begin{aligned}
x_i^+ &= x_i - \text{primal}\,\nabla_x f_i(x_i, y_i) \\
\psi^+ &= y + \text{dual}\,\nabla_y f(x^+, y), \quad y^+ = \tfrac12 (I + W)(y + \psi^+ - \psi)
\end{aligned}""",
    ],
    "cbo": [
        r"""c = \frac{\sum_j e^{-\alpha f(x_j)} x_j}{\sum_j e^{-\alpha f(x_j)}}, \quad
x_i^+ = x_i + (\sigma \sqrt{dt}\,\xi - \text{drift}\,dt)(x_i - c)""",
    ],
    "zo_rank_sgd": [
        r"""g_i = \frac{1}{\text{pairs}} \sum_{\text{pairs}} (\xi_\text{worse} - \xi_\text{better}), \quad
x^+ = x - \eta \bar g""",
    ],
    "median_sgd": [r"""m^+ = m + \mathrm{clip}(g - m, \tau), \quad x^+ = x - \eta m^+"""],
    "decomfl": [
        r"""s_p = \frac{f_i(x + \mu z_p) - f_i(x)}{\mu}, \quad x \leftarrow x - \frac{\eta}{P} \sum_p s_p z_p""",
    ],
    "dadao": [
        r"""\begin{aligned}
dx &= \eta (\tilde x - x)\,dt, & dy &= \alpha (\tilde y - y)\,dt, \\
d\tilde x &= \tilde\eta (x - \tilde x)\,dt, & d\tilde y &= -\theta (y + z + \nu \tilde x)\,dt, \\
dz &= \alpha (\tilde z - z)\,dt, & d\tilde z &= \tilde\alpha (z - \tilde z)\,dt
\end{aligned}""",
        r"""\begin{aligned}
\eta = \tilde\eta = \tilde\alpha &= \frac{1}{8c}\sqrt{\frac{\nu}{L}}, &
\gamma &= \frac{1}{4L}, & \beta &= \frac12, \\
\alpha = \delta &= \frac{1}{4c}\sqrt{\frac{\nu}{L}}, &
\tilde\gamma &= \frac{1}{4c\sqrt{\nu L}}, & \tilde\beta &= \frac{2\chi_1}{c}\sqrt{\frac{L}{\nu}}, \\
\theta &= \frac{1}{2c}\sqrt{\frac{L}{\nu}}, & \tilde\delta &= 1
\end{aligned}""",
    ],
    "a2cid2": [
        r"""\begin{aligned}
\text{always:}\quad & dx = \eta (\tilde x - x)\,dt, \quad d\tilde x = \eta (x - \tilde x)\,dt \\
\text{gradient on } i:\quad & b \leftarrow \mu b + \nabla f_i(x), \quad x \leftarrow x - \gamma b,
\quad \tilde x \leftarrow \tilde x - \gamma b \\
\text{exchange on } \{i,j\}:\quad & m = x_i - x_j, \quad x_i \leftarrow x_i - \alpha m,
\quad \tilde x_i \leftarrow \tilde x_i - \tilde\alpha m
\end{aligned}""",
    ],
    "asy_sonata": [
        r"""\begin{aligned}
v_i &= x_i - \eta z_i, \quad x_i^+ = R_{ii} v_i + \sum_{j \ne i} R_{ij} v_j \\
z &= z_i + \sum_{j \ne i} C_{ij} (\rho_j - \tilde\rho_{ij}) + \nabla f_i(x_i^+) - \nabla f_i(x_i) \\
z_i^+ &= C_{ii} z, \quad \rho_i^+ = \rho_i + z, \quad \tilde\rho_{ij}^+ = \rho_j
\end{aligned}""",
    ],
    "swift": [
        r"""x_i^+ = W_{ii} x_i + \sum_{j \ne i} W_{ij} x_j - \eta \nabla f_i(x_i), \quad
x_j = \text{the latest model from } j""",
    ],
    "gossip_sgd": [
        r"""\begin{aligned}
\text{gradient on } i:\quad & b \leftarrow \mu b + \nabla f_i(x_i), \quad x_i \leftarrow x_i - \gamma b \\
\text{exchange on } \{i,j\}:\quad & x_i = x_j \leftarrow \tfrac12 (x_i + x_j)
\end{aligned}""",
    ],
    "accelerated_gossip": [
        r"""\begin{aligned}
\text{always:}\quad & dx = \eta (\tilde x - x)\,dt, \quad d\tilde x = \eta (x - \tilde x)\,dt \\
\text{exchange on } \{i,j\}:\quad & m = x_i - x_j, \quad x_i \leftarrow x_i - \alpha m,
\quad \tilde x_i \leftarrow \tilde x_i - \tilde\alpha m
\end{aligned}""",
    ],
    "continuized": [
        r"""\begin{aligned}
\text{always:}\quad & dy = \eta (z - y)\,dt, \quad dz = \eta (y - z)\,dt \\
\text{event on } \{i,j\}:\quad & G = D_i(y_i) - D_j(y_j), \quad D_i = \nabla f_i^*, \\
& y_i \leftarrow y_i - \gamma R_e G, \quad z_i \leftarrow z_i - \gamma' G
\end{aligned}""",
    ],
    "msda": [
        r"""v^+ = s - \eta\,A_G(\theta), \quad s^+ = (1 + m)\,v^+ - m\,v, \quad \theta_i = \nabla f_i^*(s_i)""",
    ],
    "opapc": [
        r"""\begin{aligned}
x_g &= \tau x + (1-\tau)\,x_f, \quad g = \nabla f_i(x_g) - \mu x_g \\
y^+ &= y + \theta\,A_G\left(\frac{x - \eta\,(g + y)}{1 + \eta\mu}\right) \\
x^+ &= \frac{x - \eta\,(g + y^+)}{1 + \eta\mu}, \quad x_f^+ = x_g + \frac{2\tau}{2-\tau}\,(x^+ - x)
\end{aligned}""",
    ],
    "adom_plus": [
        r"""\begin{aligned}
x_g &= \tau_1 x + (1-\tau_1) x_f, \quad y_g = \sigma_1 y + (1-\sigma_1) y_f, \quad
z_g = \sigma_1 z + (1-\sigma_1) z_f \\
d &= \nabla f(x_g) - \nu x_g \\
x^+ &= x + \eta\alpha (x_g - x^+) - \eta (d - y^+) \\
y^+ &= y + \theta\beta (d - y^+) - \theta \left(\tfrac1\nu (y_g + z_g) + x^+\right) \\
x_f &= x_g + \tau_2 (x^+ - x), \quad y_f = y_g + \sigma_2 (y^+ - y) \\
p &= \tfrac\gamma\nu (y_g + z_g) + m, \quad z^+ = z + \gamma\delta (z_g - z) - G p, \quad m^+ = p - G p \\
z_f &= z_g - \zeta G (y_g + z_g)
\end{aligned}""",
    ],
    "dproxsgt": [
        r"""\begin{aligned}
g_i &= \nabla F_i(x_i; \xi_i) \\
h_i &= y_i + g_i - g_i^- \\
y_i^+ &= \sum_j w_{ij} h_j \\
x_i^+ &= \sum_j w_{ij}\, \mathrm{prox}_{\eta r}(x_j - \eta y_j^+)
\end{aligned}""",
    ],
    "cdproxsgt": [
        r"""\begin{aligned}
h &= y + g - g^- \\
\hat y^+ &= \hat y + Q_y(h - \hat y), \quad y^+ = h + \gamma_y (W \hat y^+ - \hat y^+) \\
u &= \mathrm{prox}_{\eta r}(x - \eta y^+) \\
\hat x^+ &= \hat x + Q_x(u - \hat x), \quad x^+ = u + \gamma_x (W \hat x^+ - \hat x^+)
\end{aligned}""",
    ],
    "gradient_tracking": [
        r"""\begin{aligned}
h &= y + g - g^- \\
\texttt{atc}:\quad & y^+ = W h, \quad x^+ = W (x - \eta y^+) && \text{two exchanges of dim numbers} \\
\texttt{semi_atc}:\quad & x^+ = W (x - \eta h), \quad y^+ = W h && \text{one exchange of 2 dim numbers} \\
\texttt{diging}:\quad & x^+ = W x - \eta h, \quad y^+ = W h && \text{one exchange of 2 dim numbers}
\end{aligned}""",
    ],
    "prox_gt_sa": [
        r"""h = y + g - g^-, \quad y^+ = W^K h, \quad x^+ = W^K \mathrm{prox}_{\eta r}(x - \eta y^+)""",
    ],
    "deepstorm": [
        r"""\begin{aligned}
x^+ &= \mathrm{prox}_{\eta r}(W x - \eta y) \\
d^+ &= (1 - \beta)\,(d - g(x; \xi)) + g(x^+; \xi) \\
y^+ &= W (y + d^+ - d)
\end{aligned}""",
    ],
    "decentralized_sgd": [
        r"""x_i^+ = \sum_j w_{ij}\, \mathrm{prox}_{\eta r}(x_j - \eta g_j)""",
    ],
    "allreduce_sgd": [
        r"""x^+ = \mathrm{prox}_{\eta r}\left(x - \frac{\eta}{n} \sum_i g_i\right)""",
    ],
    "extra": [
        r"""x^+ = \mathrm{prox}_{\eta r}(W x - \eta \nabla f(x) - d), \quad
d^+ = d + \tfrac12 (x - W x), \quad d^0 = 0""",
    ],
    "exact_diffusion": [
        r"""\begin{aligned}
h &= x - \eta \nabla f(x) \\
z^+ &= z - x + V (h + x - h^-), \quad x^+ = \mathrm{prox}_{\eta r}(z^+), \quad
V = \tfrac12 (I + W), \quad z^0 = h^- = x^0
\end{aligned}""",
    ],
    "nids": [
        r"""\begin{aligned}
h &= x - \eta \nabla f(x) \\
z^+ &= z - x + V (h + x - h^-), \quad x^+ = \mathrm{prox}_{\eta r}(z^+), \quad
V = \tfrac12 (I + W), \quad z^0 = h^0
\end{aligned}""",
    ],
    "led": [
        r"""u = x, \quad K \text{ times: } u \leftarrow u - \eta \nabla f(u) - \beta y, \quad
x^+ = W u, \quad y^+ = y + u - x^+""",
    ],
    "proxskip": [
        r"""\begin{aligned}
z &= x - \eta \nabla f(x) - y \\
\text{with probability } p:\quad & x^+ = V z, \quad y^+ = y + p\,(z - x^+), \quad V = \tfrac12 (I + W) \\
\text{otherwise:}\quad & x^+ = z
\end{aligned}""",
    ],
    "k_gt": [
        r"""\begin{aligned}
u &= x, \quad K \text{ times: } u \leftarrow u - \eta\,(\nabla f(u) + c), \quad z = \frac{x - u}{K \eta} \\
x^+ &= W u, \quad c^+ = c - z + W z, \quad c^0 = W \nabla f(x^0) - \nabla f(x^0)
\end{aligned}""",
    ],
    "admm": [
        r"""a^+ = a + c\,\mathcal{L} x, \quad
x_i^+ = \mathrm{argmin}_u \; f_i(u) + \langle a_i^+, u \rangle
+ c \sum_{j \sim i} \left\| u - \tfrac12 (x_i + x_j) \right\|^2""",
    ],
    "relaxed_admm": [
        r"""\begin{aligned}
x_i &= \mathrm{argmin}_u \; f_i(u) + \sum_{j \sim i} \left( \tfrac{\rho}{2} \|u\|^2 - \langle z_{ij}, u \rangle \right),
\quad m_{ij} = 2 \rho x_i - z_{ij} \\
z_{ij}^+ &= (1 - a)\, z_{ij} + a\, m_{ji}, \quad z_{ij}^0 = \rho x_i^0
\end{aligned}""",
    ],
    "dlm": [
        r"""z^+ = z + c\,\mathcal{L} x, \quad x^+ = x - \eta\,(\nabla f(x) + c\,\mathcal{L} x + z^+)""",
    ],
    "lt_admm": [
        r"""\begin{aligned}
u &= x, \quad \tau \text{ times: } u \leftarrow u - \eta \nabla f(u) - \beta (\rho d_i x - s), \quad x^+ = u \\
s^+ &= (1 - a) s - a t + 2 a \rho \sum_{j \sim i} x_j^+, \quad
t^+ = (1 - a) t - a s + 2 a \rho d_i x_i^+, \quad s^0 = t^0 = 0
\end{aligned}""",
    ],
    "decentlam": [
        r"""v^+ = \beta v + \tfrac1\eta \left(x - W (x - \eta g)\right), \quad x^+ = x - \eta v^+""",
    ],
    "qg_dsgdm": [
        r"""x^+ = W \left(x - \eta (\beta v + g)\right), \quad v^+ = \beta v + (1 - \beta) \frac{x - x^+}{\eta}""",
    ],
    "lead": [
        r"""\begin{aligned}
g &= \nabla f(x), \quad s = x - \eta (g + d), \quad q = Q(s - h), \quad \hat s = h + q, \quad
\hat s_w = h_w + W q \\
d^+ &= d + \frac{\gamma}{2\eta} (\hat s - \hat s_w), \quad x^+ = x - \eta (g + d^+) \\
h^+ &= h + \alpha q, \quad h_w^+ = h_w + \alpha W q, \quad
x^1 = x^0 - \eta \nabla f(x^0), \quad h^0 = x^0, \quad h_w^0 = W x^0
\end{aligned}""",
    ],
    "sgp": [
        r"""u^+ = P (u - \eta \nabla f(x)), \quad v^+ = P v, \quad x^+ = u^+ / v^+, \quad v^0 = 1, \quad
\mathbf{1}^T P = \mathbf{1}^T""",
    ],
    "push_diging": [
        r"""h = y + g - g^-, \quad u^+ = P (u - \eta h), \quad v^+ = P v, \quad y^+ = P h, \quad x^+ = u^+ / v^+,
\quad \mathbf{1}^T P = \mathbf{1}^T""",
    ],
    "ab": [
        r"""x^+ = R (x - \eta y), \quad y^+ = P \left(y + \nabla f(x^+) - \nabla f(x)\right), \quad
y^0 = \nabla f(x^0), \quad R \mathbf{1} = \mathbf{1}, \quad \mathbf{1}^T P = \mathbf{1}^T""",
    ],
    "clipped_gossip": [
        r"""h = x - \eta g, \quad
x_i^+ = h_i + \sum_j w_{ij} (h_j - h_i) \min\left(1, \frac{R}{\|h_j - h_i\|}\right)""",
    ],
    "choco_sgd": [
        r"""u = \mathrm{prox}_{\eta r}(x - \eta g), \quad \hat x^+ = \hat x + Q(u - \hat x), \quad
x^+ = u + \gamma (W \hat x^+ - \hat x^+)""",
    ],
    "beer": [
        r"""\begin{aligned}
x^+ &= x + \gamma (W - I) \hat x - \eta v, \quad \hat x^+ = \hat x + Q(x^+ - \hat x) \\
v^+ &= v + \gamma (W - I) \hat v + g - g^-, \quad \hat v^+ = \hat v + Q(v^+ - \hat v)
\end{aligned}""",
    ],
    "fzoos": [
        r"""g = \nabla \mu_i(x_i) + \gamma \left(\nabla \phi(x_i)\right)^T (w - w_i), \quad
x_i \leftarrow \mathrm{step}(x_i, g)""",
    ],
    "fzoos_gossip": [
        r"""\begin{aligned}
T \text{ times:}\quad & x_i \leftarrow \mathrm{step}\left(x_i, \nabla \mu_i(x_i)
+ \gamma \left(\nabla \phi(x_i)\right)^T (y_i - w_i)\right) \\
& x^+ = W^K x, \quad \text{query near } x_i^+ \text{ and fit } w_i, \quad y^+ = W^K (y + w - w^-)
\end{aligned}""",
    ],
    "fedzo_gossip": [
        r"""x_i \leftarrow \mathrm{step}(x_i, \Delta_i(x_i)) \text{ for } t = 1, \dots, T, \quad x^+ = W^K x""",
    ],
    "fedzo": [
        r"""x_i \leftarrow \mathrm{step}(x_i, \Delta_i(x_i)) \text{ for } t = 1, \dots, T, \quad
x^+ = \frac1n \sum_i x_i""",
    ],
    "fedavg": [
        r"""x_i = x, \quad \text{for every batch: } x_i \leftarrow \mathrm{step}(x_i, \nabla \ell), \quad
x^+ = \frac{\sum_i p_i x_i}{\sum_i p_i}""",
    ],
    "fednova": [
        r"""x^+ = x + \left(\sum_i p_i a_i\right) \sum_i p_i \frac{x_i - x}{a_i}, \quad \sum_i p_i = 1""",
    ],
    "fedavg_ft": [
        r"""\begin{aligned}
x_i &: \text{ local steps on } f_i \text{ from } x, \quad x^+ = \sum_i p_i x_i \\
v_i &: \text{ further steps on } f_i \text{ from } x^+
\end{aligned}"""
    ],
    "ditto": [
        r"""\begin{aligned}
x_i &: \text{ local steps on } f_i \text{ from } x, \quad x^+ = \sum_i p_i x_i \\
v_i^+ &: \text{ local steps on } f_i(v) + \tfrac\gamma2 \|v - x\|^2 \text{ from } v_i
\end{aligned}"""
    ],
    "pfedme": [
        r"""\begin{aligned}
v_i &\approx \arg\min_v f_i(v) + \tfrac\gamma2 \|v - x_i\|^2, \quad x_i \leftarrow x_i - \eta \gamma (x_i - v_i) \\
x^+ &= \sum_i p_i x_i
\end{aligned}"""
    ],
    "fedper": [
        r"""\begin{aligned}
(x_i, h_i^+) &: \text{ local steps on } f_i \text{ from } (x, h_i) \\
x^+ &= \sum_i p_i x_i
\end{aligned}"""
    ],
    "fedbn": [
        r"""\begin{aligned}
(x_i, b_i^+) &: \text{ local steps on } f_i \text{ from } (x, b_i), \text{ with the layers of batch norm } b_i \\
x^+ &= \sum_i p_i x_i
\end{aligned}"""
    ],
    "fedrep": [
        r"""\begin{aligned}
h_i^+ &: \text{ local steps on } f_i(x, \cdot), \quad x_i : \text{ local steps on } f_i(\cdot, h_i^+) \\
x^+ &= \sum_i p_i x_i
\end{aligned}"""
    ],
    "moon": [
        r"""\begin{aligned}
x_i^+ &: \text{ local steps on } f_i - \gamma \log \frac{e^{a}}{e^{a} + e^{b}} \\
a &= \cos(z, z_x) / \tau, \quad b = \cos(z, z_{x_i}) / \tau \\
x^+ &= \sum_i p_i x_i^+
\end{aligned}"""
    ],
    "fedproto": [
        r"""\begin{aligned}
x_i^+ &: \text{ local steps on } f_i + \tfrac\gamma{h} \|z - c_y\|^2 \\
c_y^+ &= \text{ mean over clients of their mean features } z \text{ of class } y
\end{aligned}"""
    ],
    "ifca": [
        r"""\begin{aligned}
j_i &= \arg\min_j f_i(w_j), \quad x_i : \text{ local steps on } f_i \text{ from } w_{j_i} \\
w_j^+ &= \text{ mean of the } x_i \text{ with } j_i = j
\end{aligned}"""
    ],
    "dfedavg": [
        r"""\begin{aligned}
v &\leftarrow \beta v + \nabla f_i(u_i), \quad u_i \leftarrow u_i - \eta v \quad (K \text{ times, from } u_i = x_i) \\
x^+ &= W u
\end{aligned}"""
    ],
    "fedsam": [
        r"""g = \nabla f_i(x_i), \quad
x_i^+ = \mathrm{step}\Big(x_i, \nabla f_i\big(x_i + \rho \frac{g}{\Vert g \Vert}\big)\Big)""",
    ],
    "feddyn": [
        r"""\begin{aligned}
x_i &: \text{ local steps on } f_i(u) - \langle l_i, u \rangle + \tfrac\alpha2 \|u - x\|^2, \quad
l_i^+ = l_i - \alpha (x_i - x) \\
h &= \text{mean of all } l_i^+, \quad x^+ = \text{mean of the } x_i - h / \alpha
\end{aligned}""",
    ],
    "diloco": [
        r"""x_i = x, \quad H \text{ times: } x_i \leftarrow \mathrm{adamw}(x_i, \nabla \ell), \quad
x^+ = \mathrm{sgd}\left(x,\; x - \frac1n \sum_i x_i\right)""",
        r"""x_i \leftarrow \mathrm{keep} \cdot x_i + (1 - \mathrm{keep})\, x""",
        r"""e_i \leftarrow \mathrm{decay} \cdot e_i + x - x_i, \quad p_i = C(e_i), \quad e_i \leftarrow e_i - p_i, \quad
x^+ = \mathrm{sgd}\left(x,\; \frac1n \sum_i p_i\right)""",
    ],
    "local_only": [
        r"""\text{for every batch: } x_i \leftarrow \mathrm{step}(x_i, \nabla f_i(x_i))""",
    ],
    "centralised": [
        r"""\text{for every batch: } x \leftarrow \mathrm{step}\left(x, \nabla \sum_i p_i f_i(x)\right)""",
    ],
    "own_client": [
        r"""(x_i, n_i, \text{metrics}) = \mathrm{client}(x, \text{data}_i, \text{rng}), \quad
x^+ = \frac{\sum_i n_i x_i}{\sum_i n_i}""",
    ],
    "ef21": [
        r"""x^+ = x - \frac{\eta}{n} \sum_i G_i, \quad G_i^+ = G_i + C\left(\nabla f_i(x^+) - G_i\right), \quad
G_i^0 = \nabla f_i(x^0)""",
    ],
    "diana": [
        r"""q_i = Q(\nabla f_i(x) - h_i), \quad x^+ = x - \frac{\eta}{n} \sum_i (h_i + q_i), \quad
h_i^+ = h_i + \alpha q_i, \quad h_i^0 = 0""",
    ],
    "fedasync": [
        r"""x^+ = (1 - a s) x + a s\, u_i, \quad s = w_i (1 + \text{staleness})^{-p}""",
    ],
    "fedbuff": [
        r"""x^+ = x + \frac{\eta_s}{M} \sum_i s_i (u_i - x_i), \quad s_i = w_i (1 + \text{staleness}_i)^{-p}""",
    ],
    "diff2_gd": [
        r"""\begin{aligned}
r \bmod T = 0:\quad & v_r = \sum_p \frac{w_p}{n_p} \sum_i \mathrm{clip}\left(\nabla \ell(x_r, z_i), C_1\right)
+ \text{noise} \\
\text{otherwise:}\quad & v_r = v_{r-1} + \sum_p \frac{w_p}{n_p} \sum_i
\mathrm{clip}\left(\nabla \ell(x_r, z_i) - \nabla \ell(x_{r-1}, z_i), C_2 \|x_r - x_{r-1}\|\right)
+ \text{noise} \\
& x_{r+1} = x_r - \eta (v_r + \lambda x_r)
\end{aligned}""",
    ],
    "diff2_bvr_l_sgd": [
        r"""\begin{aligned}
y_0 &= x, \quad u_1 = v, \quad y_1 = y_0 - \eta u_1, \quad \text{for } k = 2, \dots, K
\text{ at worker } p = r \bmod P: \\
u_k &= u_{k-1} + \frac{1}{q n_p} \sum_{i \in B} \mathrm{clip}\left(\nabla \ell(y_{k-1}, z_i)
- \nabla \ell(y_{k-2}, z_i), C_3 \|y_{k-1} - y_{k-2}\|\right) + \text{noise} \\
y_k &= y_{k-1} - \eta u_k, \quad x^+ = y_K
\end{aligned}""",
    ],
    "diff2_gossip": [
        r"""\begin{aligned}
r \bmod T = 0:\quad & v_i = \frac{1}{n_i} \sum_z \mathrm{clip}\left(\nabla \ell(x_i, z), C_1\right) + \text{noise} \\
\text{otherwise:}\quad & v_i = v_i^- + \frac{1}{n_i} \sum_z
\mathrm{clip}\left(\nabla \ell(x_i, z) - \nabla \ell(x_i^-, z), C_2 \|x_i - x_i^-\|\right) + \text{noise} \\
& y = W \left(y^- + n w (v - v^-)\right), \quad x^+ = W \left(x - \eta (y + \lambda x)\right)
\end{aligned}""",
    ],
    "dp_gossip": [
        r"""v_i = \frac{1}{q n_i} \sum_{z \in B_i} \mathrm{clip}\left(\nabla \ell(x_i, z), C\right) + \text{noise}, \quad
x^+ = W \left(x - \eta (n w v + \lambda x)\right)""",
    ],
    "dp_sgd": [
        r"""x^+ = x - \eta \left(\sum_p \frac{w_p}{q n_p} \sum_{i \in B_p}
\mathrm{clip}\left(\nabla \ell(x, z_i), C\right) + \text{noise} + \lambda x\right)""",
    ],
    "dp_srm": [
        r"""\begin{aligned}
v_r &= (1 - a) v_{r-1} + \sum_p \frac{w_p}{q n_p} \sum_{i \in B_p} \Big[
a\,\mathrm{clip}\left(\nabla \ell(x_r, z_i), C_1\right) \\
&\quad + (1 - a)\,\mathrm{clip}\left(\nabla \ell(x_r, z_i) - \nabla \ell(x_{r-1}, z_i),
C_2 \|x_r - x_{r-1}\|\right)\Big] + \text{noise} \\
x_{r+1} &= x_r - \eta (v_r + \lambda x_r)
\end{aligned}""",
    ],
    "dp_fedavg": [
        r"""\begin{aligned}
\text{client } p \text{ with probability } q:\quad & y = x, \quad K \text{ times: }
y \leftarrow y - \eta \nabla F_p(y), \quad d_p = \mathrm{clip}(y - x, S) \\
& x^+ = x + \eta_s \left(\frac1q \sum_p w_p d_p + \text{noise}\right)
\end{aligned}""",
    ],
    "router_replay": [
        r"""\begin{aligned}
x_i &= \text{top-}K \text{ of } \gamma_{ik} + p_k, \quad A_k = \sum_i x_{ik}, \quad L = \frac{K T}{E} \\
p_k^+ &= p_k + \epsilon_k (L - A_k)
\end{aligned}""",
    ],
}
