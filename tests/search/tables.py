"""Generates ordinary tables, and checks that only their data and the keys of the model decide the predictions.

Each table has some plain columns, and up to three awkward traits. One check compares with scikit-learn, and the others
with equivalent tables. The keys that must not change the problem come from the schema, so a new key is among them.
"""

import contextlib
import io
import tempfile
import warnings
import zlib
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import hypothesis
import numpy as np
import pandas as pd
import torch
from hypothesis import strategies as st
from search.scenarios import ALGORITHMS, CLUSTER, PRIVACY, SCHEMA, keys_of, sections
from sklearn import linear_model
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import fedsim
from fedsim.api.problem import smooth_part
from fedsim.runtime.build import prepare_problem
from fedsim.scenario.load import load_study

MODELS = "least_squares", "ridge", "lasso", "logistic", "multinomial", "poisson", "huber", "least_squares"
N_NEW = 30  # The last rows of a table are not trained on.
TOLERANCE = 1e-4  # of a probability, or of a prediction in standard deviations of the label
UNEQUAL = {"kind": "dirichlet_sizes", "alpha": 2}
WORDS = ["north", "south", "east", "west", "centre", "coast", "hill", "valley"]


def stream(*keys):
    return np.random.default_rng(zlib.crc32(repr(keys).encode()))


# Tables


@dataclass(frozen=True)
class Table:
    model: str
    traits: tuple
    X: pd.DataFrame  # Text has the type object.
    y: pd.Series
    site: np.ndarray
    codes: tuple = ()  # numeric columns that have categories
    strength: float = 0.0  # l2, or the weight of l1 in units of the label

    @property
    def categories(self):
        return [name for name in self.X if name in self.codes or any(isinstance(cell, str) for cell in self.X[name])]


def text(rng, n, levels, shares=None):
    shares = rng.dirichlet(np.full(len(levels), 3)) if shares is None else np.divide(shares, np.sum(shares))
    return np.array(levels, object)[rng.choice(len(levels), n, p=shares)]


def amount(rng, n, offset=0.0):
    return (rng.normal(size=n) + offset) * 10 ** rng.uniform(-6, 9)


def with_gaps(rng, cells, gap=np.nan):
    cells = cells.astype(object if gap is None else float)
    cells[rng.random(len(cells)) < 0.1] = gap
    return cells


def in_new_rows(cells, values):
    cells = cells.copy()
    cells[-N_NEW::3] = values
    return cells


def shares_that_sum_to_1(rng, n):
    return in_new_rows(rng.dirichlet(np.ones(5), n).sum(axis=1), 0.999)


def towns(rng, n):
    town = rng.integers(9, size=n)
    return {"town": np.array([f"town{k}" for k in town], object), "region": np.array(WORDS, object)[town // 3]}


def temperatures(rng, n, drift=0.0):
    celsius = rng.normal(15, 8, n)
    return {"celsius": celsius, "fahrenheit": 32 + 1.8 * celsius + in_new_rows(np.zeros(n), drift)}


def parts_and_total(rng, n):
    rent, food = rng.uniform(100, 900, (2, n)).round(2)
    return {"rent": rent, "food": food, "costs": rent + food}


def balanced(rng, n):
    """Return three categories with equal counts in the training rows, as a designed experiment has."""
    return np.array(["placebo", "low", "high"], object)[np.arange(n) % 3]


def balanced_with_gaps(rng, n):
    cells = balanced(rng, n)
    cells[:12] = None
    return cells


def rare_flag(rng, n):
    return in_new_rows((np.arange(n) == 7).astype(int), 1)


def named(*levels):
    return lambda rng, n: text(rng, n, levels)


# Each trait returns one column, or several by name.
TRAITS = {
    "offset": lambda rng, n: amount(rng, n, 10 ** rng.uniform(2, 6)),
    "timestamp": lambda rng, n: 1_700_000_000 + rng.integers(86_400 * 30, size=n),
    "skewed": lambda rng, n: rng.lognormal(0, 1, n) * 10 ** rng.uniform(-6, 9),
    "float32": lambda rng, n: rng.normal(50, 10, n).astype(np.float32),
    "integers": lambda rng, n: rng.poisson(3, n),
    "rounded": lambda rng, n: rng.uniform(1, 9, n).round(3),
    "boolean": lambda rng, n: rng.random(n) < 0.3,
    "boolean with gaps": lambda rng, n: with_gaps(rng, rng.random(n) < 0.3, None),
    "rare flag": rare_flag,
    "rare category": lambda rng, n: text(rng, n, ["car", "bus", "train", "zeppelin"], [50, 30, 20, 1.5]),
    "many categories": lambda rng, n: text(rng, n, [f"shop{k}" for k in range(30)], 1 / np.arange(3, 33)),
    "balanced": balanced,
    "nested categories": towns,
    "names: Sparse": named("Dense", "Sparse", "Medium"),
    "names: signs": named("a=b", "x, y", 'the "best"', "Zürich", "semi;colon", "#1", "<5"),
    "names: ranges": named("0-4", "5-9", "10-14", "15+"),
    "names: mostly numbers": named("2", "3", "4", "5more"),
    "names: None": named("None", "Mild", "Severe"),
    "names: NA": named("NA", "EU", "ASIA"),
    "names: true": named("true", "false"),
    "names: yes": named("yes", "no"),
    "names: case": named("a", "A", "b"),
    "names: blanks": lambda rng, n: text(rng, n, [" Private", " State", " Self "]),
    "names: units": named("36 months", "60 months", "12 months"),
    "names: grades": named("A+", "A-", "1st", "T2", "-", "inf"),
    "names: unknown": named("TRUE", "FALSE", "unknown"),
    "category of one site": lambda rng, n: np.where(np.arange(n) < 9, "own", text(rng, n, WORDS[:2])).astype(object),
    "empty at one site": lambda rng, n: np.where(np.arange(n) < 0.4 * n, np.nan, amount(rng, n, 3)),
    "text empty at one site": lambda rng, n: np.where(np.arange(n) < 0.4 * n, None, text(rng, n, WORDS[:3])),
    "singletons": lambda rng, n: np.array([f"guest{k}" if k % 25 == 0 else "member" for k in range(n)], object),
    "dummies": lambda rng, n: {name: cells.to_numpy() for name, cells in pd.get_dummies(balanced(rng, n)).items()},
    "bytes": lambda rng, n: rng.integers(256, size=n).astype(np.uint8),
    "column node": lambda rng, n: {"node": rng.integers(4, size=n), "y": amount(rng, n), "Y": amount(rng, n)},
    "codes": lambda rng, n: text(rng, n, [10, 20, 35, 110]).astype(int),
    "codes with gaps": lambda rng, n: with_gaps(rng, text(rng, n, [1, 2, 7]).astype(int)),
    "codes with zeros": named("01067", "04109", "10115", "80331"),
    "constant": lambda rng, n: in_new_rows(np.full(n, 2024.0), 2025),
    "constant text": lambda rng, n: np.full(n, "adult", object),
    "constant with gaps": lambda rng, n: in_new_rows(with_gaps(rng, np.full(n, 0.1)), 0.2),
    "nearly constant": shares_that_sum_to_1,
    "duplicate": temperatures,
    "duplicate that drifts": lambda rng, n: temperatures(rng, n, drift=5.0),
    "parts and total": parts_and_total,
    "gaps": lambda rng, n: with_gaps(rng, amount(rng, n, 3)),
    "gaps in text": lambda rng, n: with_gaps(rng, text(rng, n, WORDS[:3]), None),
    "gaps in balanced": balanced_with_gaps,
    "gaps in new rows": lambda rng, n: in_new_rows(text(rng, n, WORDS[:3]), None),
    "unseen category": lambda rng, n: in_new_rows(text(rng, n, WORDS[:4]), "abroad"),
    "unseen in balanced": lambda rng, n: in_new_rows(balanced(rng, n), "double"),
    "column bias": lambda rng, n: {"bias": amount(rng, n), "intercept": amount(rng, n)},
    "column with =": lambda rng, n: {"size=cm": amount(rng, n), "size": text(rng, n, ["cm", "m", "km"])},
    "column with blanks": lambda rng, n: {"price (EUR, net)": amount(rng, n), "Größe m²": text(rng, n, WORDS[:3])},
    "column of years": lambda rng, n: {"2019": amount(rng, n), "2020": amount(rng, n)},
}
CODES = "codes", "codes with gaps", "codes with zeros"
# A CSV file has no types. Like pandas, fedsim reads these categories as missing cells and as booleans.
NOT_IN_CSV = "names: NA", "names: true"
OF_LABELS = "label unit", "label offset", "label of integers", "label text", "label boolean", "rare class"


def table_of(seed):
    rng = stream(seed)
    model, n = MODELS[seed % len(MODELS)], 3 * int(rng.integers(50, 150)) + N_NEW
    # Every trait meets every model within 8 * len(TRAITS) seeds.
    first = [*TRAITS][(seed // len(MODELS) + 11 * (seed % len(MODELS))) % len(TRAITS)]
    drawn = dict.fromkeys([first, *map(str, rng.choice([*TRAITS], 2, replace=False))])
    traits = [*drawn, *map(str, rng.choice(OF_LABELS, 2, replace=False))]
    columns = {"x1": amount(rng, n), "x2": amount(rng, n, 2), "group": text(rng, n, WORDS[: rng.integers(2, 6)])}
    codes = []
    for trait in filter(TRAITS.__contains__, traits):
        cells, name = TRAITS[trait](stream(seed, trait), n), f"c{[*TRAITS].index(trait)}"
        columns |= cells if isinstance(cells, dict) else {name: cells}
        codes += [name] * (trait in CODES)
    X = pd.DataFrame({name: pd.Series(cells, dtype=cells.dtype) for name, cells in columns.items()})
    shares = rng.dirichlet(np.full(rng.integers(3, 6), 1.5)) + 0.05
    site = np.sort(rng.choice(len(shares), n - N_NEW, p=shares / shares.sum()))
    table = Table(model, tuple(traits), X, None, site, tuple(codes), float(f"{10 ** rng.uniform(-2.5, -1):.2g}"))

    signal = np.zeros((n, 3))
    for name in X:
        effects = stream(seed, "effect", name)
        if name in table.categories:
            places, levels = pd.factorize(X[name], use_na_sentinel=False)
            signal += effects.normal(size=(len(levels), 3))[places]
        elif (values := X[name].astype(float))[:-N_NEW].std() > 1e-12 * abs(values.mean()):
            signal += np.outer(((values - values.mean()) / values.std()).fillna(0).clip(-3, 3), effects.normal(size=3))
    signal = (signal - signal.mean(axis=0)) / signal.std(axis=0) + 0.3 * np.append(site, [0] * N_NEW)[:, None]
    return replace(table, y=pd.Series(labels_of(model, traits, signal, stream(seed, "label")), name="outcome"))


def labels_of(model, traits, signal, rng):
    z, noise, unit = signal[:, 0], rng.logistic(size=signal.shape), 10 ** rng.uniform(-4, 7)
    if "label boolean" in traits and "label text" not in traits and model not in ("logistic", "multinomial"):
        return (z + noise[:, 0] > 1).astype(int)  # A regression on 0 and 1 estimates a risk.
    if model == "poisson":
        return rng.poisson(np.exp(0.5 * z + 5 * ("label offset" in traits) - 2 * ("rare class" in traits)))
    if model == "logistic":
        score = 2 * z + noise[:, 0]
        y = score > np.quantile(score, 0.96 if "rare class" in traits else 0.5)
        if "label text" in traits:
            return np.where(y, "ill", "well").astype(object)
        return y if "label boolean" in traits else y + ("label of integers" in traits) * 1
    if model == "multinomial":
        y = (signal + noise).argmax(axis=1)
        y[5:8] = 3 if "rare class" in traits else y[5:8]
        return np.array(["cat", "dog", "bird", "newt"], object)[y] if "label text" in traits else 10 * y + 1
    y = z + 0.3 * rng.standard_t(3, len(z)) + 1000 * ("label offset" in traits)
    if "label of integers" in traits:
        return (3 * y).round().astype(int)
    return y * (unit if "label unit" in traits else 1)


# The two sides


def problem_keys(table):
    l2, spread = table.strength, 0 if is_classifier(table) else float(table.y[:-N_NEW].std())
    return {
        "least_squares": {"kind": "least_squares"},
        "ridge": {"kind": "ridge", "l2": l2},
        "lasso": {"kind": "least_squares", "composite": {"kind": "l1", "weight": l2 * spread}},
        "logistic": {"kind": "logistic", "l2": l2},
        "multinomial": {"kind": "multinomial", "l2": l2},
        "poisson": {"kind": "linear", "loss": "poisson", "l2": l2},
        "huber": {"kind": "linear", "loss": "huber", "l2": l2},
    }[table.model]


def is_classifier(table):
    return table.model in ("logistic", "multinomial")


def by_scikit_learn(table):
    """Return the predictions for all rows, and keys that make the problem equivalent."""
    X, y, l2, n = table.X.copy(), table.y[:-N_NEW], table.strength, len(table.y) - N_NEW
    numbers = [name for name in X if name not in table.categories]
    X[numbers] = X[numbers].astype(float)
    levels = []
    for name in table.categories:
        X[name] = pd.Series([None if pd.isna(cell) else str(cell) for cell in X[name]], dtype=object)
        levels.append(sorted(X[name][:n].dropna().unique()))
        # SimpleImputer decides a tie by the names, so it cannot be the reference in this case.
        modes = X[name][:n].mode()
        X[name] = X[name].fillna(modes[0] if len(modes) == 1 else "")
    one_hot = OneHotEncoder(categories=levels, handle_unknown="ignore")
    columns = ColumnTransformer([("numbers", SimpleImputer(), numbers), ("text", one_hot, table.categories)])
    Z = make_pipeline(columns.set_params(sparse_threshold=0), StandardScaler()).fit(X[:n]).transform(X)
    if is_classifier(table):
        model = linear_model.LogisticRegression(alpha=n * l2, solver="newton-cg", tol=1e-10, max_iter=500)
        return model.fit(Z[:n], y).predict_proba(Z), {}
    if table.model == "poisson":
        return linear_model.PoissonRegressor(alpha=l2, solver="newton-cholesky", tol=1e-11).fit(Z[:n], y).predict(Z), {}
    model = {
        # This is the solution of LinearRegression with the least norm, without its sensitivity to rounding errors.
        "least_squares": linear_model.Ridge(alpha=1e-8, solver="svd"),
        "ridge": linear_model.Ridge(alpha=n * l2 / 2),
        "lasso": linear_model.Lasso(alpha=l2 / 2, tol=1e-12, max_iter=100_000),
        "huber": linear_model.HuberRegressor(alpha=n * l2, tol=1e-10, max_iter=5000),
    }[table.model]
    predictions = y.mean() + y.std() * model.fit(Z[:n], (y - y.mean()) / y.std()).predict(Z)
    if table.model != "huber":
        return predictions, {}
    # HuberRegressor also estimates a scale, which decides the equivalent delta and l2.
    delta = float(model.epsilon * model.scale_ * y.std())
    return predictions, {"loss": {"kind": "huber", "delta": delta}, "l2": float(l2 * model.scale_)}


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Minimiser(fedsim.SyncAlgorithm):
    """Jumps to the minimiser of the problem, so that the test does not wait for a method."""

    proximal = True
    needs_common_term = False
    point: Any = None

    def resolve(self, setting):
        return replace(super().resolve(setting), point=tuple(minimiser(setting.problem).tolist()))

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(f.prox(torch.tensor(self.point, dtype=s.x.dtype).expand_as(s.x).clone(), 1e-300))


def minimiser(problem):
    if (optimum := problem.optimum()) is not None:
        return optimum
    # A lasso on one-hot columns has no optimum, because it may not be unique. Its gradient is affine.
    nodes, origin = np.arange(problem.n), torch.zeros(1, problem.dim, dtype=torch.float64)
    if problem.kind != "least_squares":
        raise RuntimeError("no optimum")

    def gradient(x):
        return problem.gradient(x.expand(problem.n, -1).clone(), nodes).mean(dim=0)

    slope = gradient(origin)
    size = abs(float(slope[-1])) + 1
    hessian = torch.stack([gradient(x) - slope for x in size * torch.eye(problem.dim, dtype=torch.float64)]) / size
    if not problem.has_composite:
        return torch.linalg.lstsq(hessian, -slope[:, None], driver="gelsd", rcond=1e-13).solution[:, 0]
    step = 1 / float(torch.linalg.eigvalsh(hessian)[-1])
    big = torch.full_like(origin, 1e3 * step * float(slope.abs().max()))
    thresholds = (big - problem.prox(big.clone(), step, nodes[:1]))[0].numpy()
    hessian, slope, x, y, k = hessian.numpy(), slope.numpy(), np.zeros(problem.dim), np.zeros(problem.dim), 0
    for _ in range(5000):
        new = y - step * (hessian @ y + slope)
        new = np.sign(new) * np.maximum(np.abs(new) - thresholds, 0)
        if np.abs(new - y).max() <= 1e-13 * np.abs(new).max():
            break
        k = 0 if (y - new) @ (new - x) > 0 else k + 1
        x, y = new, new + k / (k + 3) * (new - x)
    return torch.from_numpy(new)


def with_types(table, form):
    """Return the inputs of all rows in the types of a form, and the columns that the user must still declare."""
    X = table.X.copy()
    # A user who gets the error on a mixed column follows its advice.
    declared = [*table.codes, *(name for name in table.categories if "5more" in set(X[name]))]
    if form.startswith("category"):  # pandas does not restore numeric categories from Parquet either.
        return X.astype(dict.fromkeys(table.categories, "category")), declared * (form == "category parquet")
    if form == "nullable frame":
        return X.convert_dtypes(convert_integer=False), declared
    return X, declared


def scenario_of(table, form="frame", keys=(), n_nodes=4, data=()):
    """Return the scenario of a table in one form, and the new rows in the same form."""
    X, declared = with_types(table, form)
    n, options = len(table.site), {"missing": "mean", **dict(data)} | ({"categorical": declared} if declared else {})
    problem = problem_keys(table) | dict(keys)
    folder = Path(tempfile.mkdtemp(dir="."))
    if form.endswith("frame"):
        rows, problem["data"] = X, (X[:n], table.y[:n], options)
    else:
        kind = "parquet" if "parquet" in form else "csv"
        marks = {"sep": ";", "decimal": ","} if form == "european csv" else {}

        def write(frame, name):
            file = folder / f"{name}.{kind}"
            frame.to_parquet(file, index=False) if kind == "parquet" else frame.to_csv(file, index=False, **marks)
            return file

        rows, train = write(X, "rows"), X[:n].assign(outcome=table.y[:n])
        if form.startswith("sites"):
            n_nodes = len([write(part, f"site{k}") for k, (_, part) in enumerate(train.groupby(table.site))])
            file = folder / f"site{{node}}.{kind}"
        else:
            file = write(train, "train")
        problem["data"] = {"kind": kind, "file": str(file), "label": "outcome", **options}
    scenario = {
        "topology": {"kind": "ring", "n": n_nodes},
        "problem": problem,
        "schedule": {"horizon": 1},
        "record": {"metrics": ["loss"]},
        "engine": {"frames": False},
    }
    return scenario | {"algorithm": Minimiser()}, rows


def fit(table, form="frame", keys=(), n_nodes=4, data=(), **sections):
    scenario, rows = scenario_of(table, form, keys, n_nodes, data)
    return fedsim.run(scenario | sections, folder=Path(tempfile.mkdtemp(dir="."), "run")), rows


def predictions_of(table, result, rows):
    return result.predict_proba(rows).to_numpy() if is_classifier(table) else result.predict(rows)


def predict(table, *arguments, **options):
    return predictions_of(table, *fit(table, *arguments, **options))


# Checks. Each returns two arrays of predictions that must be equal.


def scikit_learn(table, base, rng):
    if table.model == "huber" and table.y.nunique() == 2:  # The scale of HuberRegressor can collapse to 0.
        return base(), base()
    expected, keys = by_scikit_learn(table)
    return expected, predict(table, keys=keys) if keys else base()


def form_check(form):
    return lambda table, base, rng: (base(), predict(table, form))


def renamed(table, base, rng):
    """Give the categories other names, in the reverse order."""
    X = table.X.copy()
    for name in table.categories:
        levels = sorted(X[name].dropna().unique(), reverse=True)
        names = {level: f"k{place:02}" for place, level in enumerate(levels)}
        X[name] = pd.Series([names.get(cell) for cell in X[name]], dtype=object)
    if not is_classifier(table):
        return base(), predict(replace(table, X=X, codes=()))
    y = table.y.map({level: f"class{9 - place}" for place, level in enumerate(sorted(table.y.unique()))})
    return base(), predict(replace(table, X=X, y=y, codes=()))[:, ::-1]


def reordered(table, base, rng):
    """Shuffle the rows, and reverse and rename the columns."""
    rows = np.append(rng.permutation(len(table.site)), np.arange(len(table.site), len(table.y)))
    names = {name: f"v{place}" for place, name in enumerate(table.X.columns[::-1])}
    X = table.X.iloc[rows][[*names]].rename(columns=names)
    other = replace(table, X=X, y=table.y.iloc[rows], codes=tuple(map(names.get, table.codes)))
    return base()[rows], predict(other)


def units(table, base, rng):
    X = table.X.copy()
    for name in X:
        if name not in table.categories and X[name].dtype.kind in "fi":
            X[name] = X[name].astype(float) * 10 ** rng.uniform(-3, 3)
    return base(), predict(replace(table, X=X))


def label_unit(table, base, rng):
    if is_classifier(table) or table.model == "poisson":
        return base(), base()
    return base(), predict(replace(table, y=table.y * 1000.0)) / 1000


def partition(table, base, rng):
    return base(), predict(table, keys={"partition": UNEQUAL}, n_nodes=3)


def held_out(table, base, rng):
    """Records that are held out do not affect the model, and its predictions have the run's test score."""
    kept, tests = train_test_split(np.arange(len(table.site)), test_size=0.2, random_state=0)
    if is_classifier(table) and table.y[kept].nunique() < table.y.nunique():
        return base(), base()
    rows = np.concatenate([kept, tests, np.arange(len(table.site), len(table.y))])
    metrics = ["loss"] if is_classifier(table) else ["loss", "test_mae"]
    result, X = fit(table, data={"held_out": 0.2}, record={"metrics": metrics})
    found = predictions_of(table, result, X)
    if not is_classifier(table):
        assert np.isclose(result.last("test_mae"), np.abs(found - table.y)[tests].mean(), 1e-5), "another test_mae"
    smaller = replace(table, X=table.X.iloc[rows], y=table.y.iloc[rows], site=table.site[kept])
    return predict(smaller, keys=problem_keys(table)), found[rows]


def coefficients(table, base, rng):
    """The coefficients in raw units give the predictions, for the rows without gaps and unknown categories."""
    if is_classifier(table):
        return base(), base()
    values, n = base.result().coefficients(), len(table.site)
    X = table.X[:n].dropna()
    blocks = [
        pd.get_dummies(X[name].astype(pd.CategoricalDtype(sorted(table.X[name][:n].dropna().unique()))))
        if name in table.categories
        else X[name]
        for name in X
    ]
    z = pd.concat(blocks, axis=1).to_numpy(float) @ values.to_numpy()[:-1] + values.iloc[-1]
    return base()[X.index], np.exp(z) if table.model == "poisson" else z


FORMS = "csv", "category frame", "sites csv"
FURTHER_FORMS = "european csv", "parquet", "category parquet", "nullable frame", "sites parquet"
CHECKS = {"scikit-learn": scikit_learn, **{form: form_check(form) for form in (*FORMS, *FURTHER_FORMS)}}
CHECKS |= {each.__name__: each for each in (renamed, reordered, units, label_unit, partition, held_out, coefficients)}


@dataclass
class Base:
    """The run on a plain frame, which is computed once."""

    table: Table
    known: dict = field(default_factory=dict)

    def result(self):
        if not self.known:
            self.known["result"], rows = fit(self.table)
            self.known["predictions"] = predictions_of(self.table, self.known["result"], rows)
        return self.known["result"]

    def __call__(self):
        self.result()
        return self.known["predictions"]


def check_predictions(name, base, seed):
    table = base.table
    expected, found = CHECKS[name](table, base, stream(seed, name))
    scale = 1 if is_classifier(table) else table.y.std() + (table.model == "poisson") * np.abs(expected)
    errors = (np.abs(found - expected) / scale).reshape(len(found), -1).max(axis=1)
    # L-BFGS of HuberRegressor is less precise.
    tolerance = TOLERANCE * (20 if (name, table.model) == ("scikit-learn", "huber") else 1)
    if table.model == "lasso" and "duplicate that drifts" in table.traits:  # Its minimiser is not unique.
        errors = errors[: len(table.site)]
    assert errors.max() <= tolerance, f"the row {errors.argmax()} differs by {errors.max():.1e}"


# Side keys

# Only these keys may change the problem. The last one poisons records on purpose.
DECIDING = {f"problem.{key}" for key in ("l2", "penalise_bias", "loss", "composite", "data", "partition", "weights")}
DECIDING |= {"adversary.records"}
NEEDED = {"privacy": PRIVACY | {"secure_noise": False}, "cluster": CLUSTER, "adversary": {"nodes": [1]}}


@cache
def side_changes():
    """Return overrides for each other key of the schema, and for each method."""
    keys = {}
    for section, schema in SCHEMA["properties"].items():
        keys |= keys_of(section) if "properties" in schema else {}
    for kind in ("least_squares", "ridge", "logistic", "multinomial", "linear"):
        keys |= keys_of("problem", kind)
    drawn = [st.tuples(st.just(key), keys[key]) for key in sorted(keys.keys() - DECIDING)]
    drawn += [st.tuples(st.just("algorithm"), sections("algorithm", kind)) for kind in sorted(ALGORITHMS)]
    pairs = []

    # The first example only has the simplest values.
    @hypothesis.settings(max_examples=2, derandomize=True, database=None, phases=["generate"], deadline=None)
    @hypothesis.given(st.data())
    def draw(data):
        pairs[:] = [data.draw(part) for part in group]

    changes = [{"problem.L": 1e3}, {"problem.mu": 1e-6}, {"start": [0.5]}, {"start": {"kind": "given", "value": [0.5]}}]
    changes += [{"privacy": PRIVACY}, {"algorithm": {"kind": "fedavg", "robust": {"kind": "median"}}}]
    for begin in range(0, len(drawn), 10):
        group = drawn[begin : begin + 10]
        draw()
        for key, value in pairs:
            section = key.partition(".")[0]
            changes.append(({section: NEEDED[section]} if section in NEEDED else {}) | {key: value})
    return changes


def built_problems(scenario):
    """Yield the numbers that define the problem of each run."""
    for run in load_study(scenario).runs:
        problem = smooth_part(prepare_problem(run, {})[2])
        of_loss = problem.facts().get("loss", {})
        yield problem.features, problem.labels, problem.scale, problem.l2 * problem.penalised, [*of_loss.items()]


def check_side_keys(table, form, changes):
    """Return the number of accepted changes. None may change the problem of its variant, or that of another one."""
    scenario, _ = scenario_of(table, form, keys={"partition": UNEQUAL} if form == "frame" else {})
    scenario["algorithm"] = {"kind": "nids", "eta": 0.1}
    (expected,) = built_problems(scenario)
    n_accepted = 0
    for change in changes:
        try:
            problems = [*built_problems(scenario | {"variants": {"plain": {}, "other": change}})]
        except fedsim.InputError:
            continue
        n_accepted += 1
        for found in problems:
            np.testing.assert_equal(found, expected, err_msg=f"with {change}")
    return n_accepted


@contextlib.contextmanager
def quietly_in_new_folder():
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        warnings.catch_warnings(action="ignore"),
        contextlib.redirect_stderr(io.StringIO()),
    ):
        yield


def check_table(seed):
    """Raise the first fault of the table with this seed."""
    base = Base(table_of(seed))
    table = base.table
    skipped = [*stream(seed, "forms").permutation(FURTHER_FORMS)[2:]]
    skipped += [name for name in CHECKS if "csv" in name and {*table.traits} & {*NOT_IN_CSV}]
    name = None
    try:
        with quietly_in_new_folder():
            for name in CHECKS:
                if name not in skipped:
                    check_predictions(name, base, seed)
            name = "side keys"
            places = stream(seed, name).choice(len(side_changes()), 4)
            check_side_keys(table, ["frame", "sites parquet"][seed % 3 == 0], [side_changes()[k] for k in places])
    except Exception as error:
        error.add_note(f"table {seed}, check {name!r}: {table.model} with {', '.join(table.traits)}")
        raise
