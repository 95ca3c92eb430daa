"""The page in Chromium: menus, table, slider and live updates, without a script error or a request to the outside."""

import http.client
import json
import os
import shutil
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import numpy as np
import pandas as pd
import pytest
from matplotlib.colors import to_rgb
from matplotlib.image import imread
from support import written_results

import fedsim
from fedsim.report.page import html, page_of, write
from fedsim.report.watch import Watch
from fedsim.results.folder import write_facts
from fedsim.results.frames import read_frames

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
QUIET = "background-networking", "component-update", "sync", "quic", "gpu"
NAME = "</script><img src=x onerror=alert(1)>$$a$$"
RING = {
    "name": NAME,
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.05},
    "schedule": {"horizon": 20},
}
STUDY = RING | {"seeds": 2, "variants": {"D-SGD": {}, NAME: {"algorithm": {"kind": "extra"}}}}
CLIENTS = RING | {
    "topology": {"kind": "server", "n": 3},
    "problem": {
        "kind": "logistic",
        "l2": 0.1,
        "data": {"kind": "breast_cancer"},
        "partition": {"kind": "iid", "held_out": 0.2},
    },
    "algorithm": {"kind": "fedavg", "optimiser": {"kind": "sgd"}},
    "sweep": {"algorithm.optimiser.step": [1e-6, 1e-5, 1e60], "algorithm.optimiser.kind": ["sgd", "adam"]},
    "select": {"metric": "loss", "seeds": 1},
}
GRID = {"algorithm.eta": [0.01, 0.02, 0.04]}
DRAWN = "Object.fromEntries(Object.entries(state.figures).map(([id, one]) => [id, one.sources.at(-1).data]))"


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        (pytest.fail if "FEDSIM_NEEDS_BROWSER" in os.environ else pytest.skip)("no Chromium here: see .ci/browser")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as driver:
        arguments = ["--no-first-run", *(f"--disable-{what}" for what in QUIET)]
        with closing(driver.chromium.launch(executable_path=CHROMIUM, args=arguments)) as chromium:
            yield chromium


@contextmanager
def opened(browser, url, width=1280, **options):
    """Yield a page. At the end, it must not have had an error, a warning, or a request to another place."""
    faults = []
    with closing(browser.new_page(viewport={"width": width, "height": 800}, **options)) as page:
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", lambda message: message.type in ("error", "warning") and faults.append(message.text))
        page.on("request", lambda request: request.url.startswith((url, "data:")) or faults.append(request.url))
        page.goto(url)
        yield page
        page.wait_for_timeout(300)
        assert not faults


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    return fedsim.run(STUDY | {"name": "study"}, folder=tmp_path_factory.mktemp("page"))


@pytest.mark.slow
def test_a_network_in_epochs_has_true_bands_and_colours(browser, tmp_path):
    """Its nodes start from one model, and `train_loss` has no value at the start."""
    scenario = RING | {
        "name": "epochs",
        "problem": {"kind": "module", "hidden": [4], "data": {"kind": "iris", "normalise": "columns", "held_out": 0.3}},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.2, "batch": {"size": 4, "kind": "epoch"}},
        "variants": {"D-SGD": {}, "all-reduce": {"algorithm.kind": "allreduce_sgd"}},
        "schedule": {"horizon": "6 epochs"},
        "record": {"every": "1 epochs", "metrics": ["train_loss", "test_accuracy"]},
        "seeds": 3,
    }
    study = fedsim.run(scenario, folder=tmp_path)
    runs = [run for run in study.runs if run.variant == "D-SGD"]
    low, high = read_frames(runs[0].folder).span()
    assert -10 < low < high == read_frames(runs[0].folder).log_error.max()
    with opened(browser, write(study).resolve().as_uri()) as page:
        assert "6 epochs" in page.text_content("#rest")
        assert page.get_attribute(".status", "class") == "status plain"
        page.get_by_label("D-SGD", exact=True).uncheck()
        assert "without using the edges" in page.inner_text("#panels")
        page.get_by_label("D-SGD", exact=True).check()
        page.get_by_label("all-reduce", exact=True).uncheck()
        page.select_option("#cost", "epochs")
        (band,) = page.evaluate("state.figures.curves.sources[1].data.y")
        assert band[0] == pytest.approx(np.quantile([run.column("test_accuracy")[0] for run in runs], 0.25))
        assert "3 seeds" in page.evaluate("state.figures.curves.notes[0]")
        page.select_option("#metric", "train_loss")
        page.select_option("#scale", "x")
        assert page.evaluate("state.figures.curves.x.range[0]") < 1


@pytest.mark.slow
def test_menus_table_and_slider_show_the_recorded_numbers(browser, study):
    """Each control changes what is drawn. A name with markup stays text."""
    metrics = study.runs[0].metrics
    with opened(browser, write(study).resolve().as_uri()) as page:
        assert NAME in page.inner_text("h1")
        assert page.locator("#ranking tbody th").all_inner_texts() == [NAME, "D-SGD"]
        page.click("#ranking th[aria-sort] button")
        assert page.locator("#ranking tbody th").all_inner_texts() == ["D-SGD", NAME]
        assert page.locator("#panels strong").all_inner_texts() == [NAME]
        assert page.is_visible("#alike")
        assert "2 seeds. They gave identical runs." in page.inner_text("body")
        page.locator("#ranking input").nth(1).uncheck()
        assert page.locator("#panels strong").all_inner_texts() == ["D-SGD"]
        assert not page.is_visible("#alike")
        page.select_option("#metric", "loss")
        page.select_option("#cost", "bytes")
        page.select_option("#scale", "xy")
        curve = page.evaluate(DRAWN)["curves"]
        assert (curve["x"], curve["y"]) == (metrics["bytes"].tolist(), pytest.approx(metrics["loss"].tolist()))
        page.wait_for_timeout(500)
        assert page.locator("#curves > .bk-Figure").count() == 1
        picture = "document.querySelector('#panels canvas').toDataURL()"
        last = page.evaluate(picture)
        page.fill("#slider", "3")
        assert page.inner_text("#moment") == "round 3"
        error = float(page.inner_text("#panels span").split()[2].rstrip(","))
        assert error == pytest.approx(metrics["distance"][3], rel=0.01)
        assert page.evaluate(picture) != last
        page.select_option("#traffic", "step")
        assert "up to 48 bytes" in page.inner_text("#graph-note")
        page.click("#play")
        page.locator("#moment", has_text="round 20").wait_for()
        assert page.pdf().startswith(b"%PDF")


@pytest.mark.slow
def test_the_users_method_stands_out_among_baselines(browser, study, tmp_path):
    """Only its curve has stars, in the page and in the figure. A study without baselines has none."""
    ranked = RING | {"name": "ranked", "baselines": ["nids"], "select": {"metric": "distance", "trials": 2}}
    for result, expected in (fedsim.run(ranked, folder=tmp_path), {"D-SGD"}), (study, set()):
        with opened(browser, write(result).resolve().as_uri()) as page:
            points = page.evaluate(DRAWN)["curves"]
        stars = [tip for tip, marker in zip(points["tip"], points["marker"], strict=True) if marker == "star"]
        assert {tip.partition(":")[0].removesuffix("†") for tip in stars} == expected
        (legend,) = fedsim.plot(result, notes=False).figure.legends
        entries = zip(legend.texts, legend.legend_handles, strict=True)
        assert {text.get_text() for text, line in entries if line.get_marker() == "*"} == expected


@pytest.mark.slow
def test_the_users_methods_are_visible_behind_many_baselines(browser, tmp_path):
    """Their rows come last, and nothing covers them in the table's frame."""
    names = [*(f"baseline {place}" for place in range(14)), "mine", "mine, too"]
    runs = [(name, 0, [90, 50, 2 + place]) for place, name in enumerate(names)]
    result = written_results.study(tmp_path, runs, baselines={"own": names[-2:], "left_out": {}, "stored": []})
    topmost = """(row) => {
        const { left, top, height } = row.getBoundingClientRect();
        return document.elementFromPoint(left + 40, top + height / 2)?.closest("tr")?.cells[0].textContent;
    }"""
    with opened(browser, write(result).resolve().as_uri()) as page:
        assert [row.evaluate(topmost) for row in page.locator("#ranking tbody tr").all()[-2:]] == names[-2:]


@pytest.mark.slow
@pytest.mark.long
def test_clients_and_tuning_fit_a_phone(browser, study, tmp_path):
    """At 390 pixels nothing is wider than the screen, also with all details open."""
    tuned = fedsim.sweep(CLIENTS | {"name": "clients"}, folder=tmp_path)
    for result in (study, tuned):
        with opened(browser, write(result).resolve().as_uri(), 390) as page:
            page.evaluate("document.querySelectorAll('details').forEach(one => one.open = true)")
            assert page.evaluate("document.documentElement.scrollWidth") <= 390
            if result is tuned:
                page.select_option("#client-metric", "own_test_loss")
                page.select_option("#parameter", "algorithm.optimiser.kind")
                drawn = page.evaluate(DRAWN)
                assert drawn["client-chart"]["y"] == sorted(tuned.runs[0].clients["own_test_loss"], reverse=True)
                assert drawn["tuning-chart"]["x"] == [0, 1] * 3
                assert drawn["tuning-chart"]["marker"][4] == "x"


TICKS = """(id) => {
    const { figure } = state.figures[id];
    return [[figure.below[0], figure.x_range], [figure.left[0], figure.y_range]].map(([axis, { start, end }]) => {
        const ticks = axis.ticker.get_ticks_no_defaults(start, end, 0, axis.ticker.desired_num_ticks).major;
        const visible = ticks.filter((tick) => tick >= start && tick <= end);
        return { start, end, ticks: visible, labels: axis.formatter.doFormat(visible) };
    });
}"""


def value_of(label):
    return float(label[:-1]) * 1000 ** ("kMGT".index(label[-1]) + 1) if label[-1] in "kMGT" else float(label)


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["none", "xy"])
def test_every_zoom_has_true_and_distinct_ticks(browser, study, scale):
    """The chosen scale holds for any range, a drag from the chart's top zooms, and a button undoes it."""
    with opened(browser, write(study).resolve().as_uri()) as page:
        page.select_option("#scale", scale)
        page.wait_for_timeout(500)
        assert page.evaluate("state.figures.curves.y.type") == ("log" if scale == "xy" else "linear")
        whole, box = page.evaluate(TICKS, "curves"), page.locator("#curves").bounding_box()
        page.mouse.move(box["x"] + box["width"] - 40, box["y"] + 14)
        page.mouse.down()
        page.mouse.move(box["x"] + 300, box["y"] + 150, steps=5)
        page.mouse.up()
        assert page.evaluate(TICKS, "curves")[0]["start"] > whole[0]["start"]
        page.locator("[data-reset=curves]").press("Enter")
        assert page.evaluate(TICKS, "curves") == whole

        narrow = [(6e-11, 5e-9), (0.6502, 0.6518), (20e3, 45e3), (1e9 + 1, 1e9 + 9), (3e-20, 3.001e-20), (0.7, 8)]
        for limits in [*narrow, (1e-30, 10), (2, 900)]:
            page.evaluate("([start, end]) => state.figures.curves.figure.y_range.setv({ start, end })", limits)
            axis = page.evaluate(TICKS, "curves")[1]
            assert len(set(axis["labels"])) == len(axis["labels"]) >= 2, axis
            tolerance = {"rel": 1e-12, "abs": 1e-6 * (limits[1] - limits[0]) * (scale == "none")}
            assert [*map(value_of, axis["labels"])] == pytest.approx(axis["ticks"], **tolerance)


@pytest.mark.slow
def test_the_figure_and_the_table_are_saved_copied_and_printed(browser, tmp_path):
    """The figure has the size of a slide, the CSV file has all digits, and a name is no formula."""
    runs = [(name, seed, [9, end + seed / 7]) for name, end in (("=1+1", 1e-5), ('b, "c"', 3)) for seed in range(3)]
    runs += [(f"rival {k}", seed, [9, 4 + k]) for k in range(10) for seed in range(3)]
    with opened(browser, write(written_results.study(tmp_path, runs)).resolve().as_uri()) as page:
        files = []
        for button in "[data-save=curves]", "#csv":
            with page.expect_download() as download:
                page.locator(button).press("Enter")
            files.append(download.value.path())
        pixels = imread(files[0], format="png")[..., :3]
        assert pixels.shape == (900, 1600, 3)
        assert (np.abs(pixels[:, -250:] - to_rgb("#0072B2")).max(axis=2) < 0.02).sum() > 50  # the legend
        table = pd.read_csv(files[1])
        assert table["variant"].tolist()[:2] == ["'=1+1", 'b, "c"']
        assert table.iloc[0, 1] == pytest.approx(1e-5 + 1 / 7, rel=1e-14)
        lines = page.inner_text("#ranking").splitlines()
        assert [line.count("\t") for line in lines] == [2] * 13
        assert "\u2060" not in "".join(lines)
        assert "all 12 variants" in page.inner_text("#more")
        page.locator("#ranking button").first.press("Enter")
        assert page.evaluate("document.activeElement.textContent") == "variant"

        page.evaluate("dispatchEvent(new Event('beforeprint'))")
        page.emulate_media(media="print")
        page.set_viewport_size({"width": 690, "height": 1000})
        chart, last_row = (page.locator(part).last.bounding_box() for part in ("#curves > canvas", "#ranking tr"))
        frame = page.locator(".ranking").bounding_box()
        assert chart["x"] + chart["width"] <= 690
        assert chart["y"] + chart["height"] <= frame["y"]
        assert last_row["y"] + last_row["height"] <= frame["y"] + frame["height"] + 1


@pytest.mark.slow
def test_marks_and_tuning_charts_belong_to_their_panel(browser, tmp_path):
    """A dagger is only in the panel whose value is at the edge. If all cells miss the target, their metrics show."""
    sections = {"report": {"problem.dim": [2, 3]}, "select": {"to": "distance=1e-30", "cost": "round", "seeds": 1}}
    variants = {name: {"algorithm": {"kind": name}} for name in ("nids", "extra")}
    result = fedsim.sweep(RING | sections | {"name": "marks", "variants": variants}, sweep=GRID, folder=tmp_path)
    facts = json.loads((tmp_path / "study.json").read_text())
    for place, choice in enumerate(facts["select"]["choices"]):
        choice["edges"] = ["algorithm.eta is the largest"] * (place == 0)
    write_facts(tmp_path / "study.json", facts)
    assert [[name.count("†") for name in sorted(view.lines)] for view in fedsim.answer(tmp_path).views] == [
        [0, 1],
        [0, 0],
    ]
    with opened(browser, write(tmp_path).resolve().as_uri()) as page:
        assert "No cell has reached the target" in page.inner_text("#tuning-note")
        trials = [run for run in result.tuning.runs if run.settings["problem"]["dim"] == 2]
        drawn = page.evaluate(DRAWN)["tuning-chart"]["y"]
        assert sorted(drawn) == pytest.approx(sorted(run.last("distance") for run in trials))
        page.locator("#ranking label", has_text="nids†").or_(page.locator("#ranking label", has_text="NIDS†")).click()
        page.select_option("#view", index=1)
        assert page.locator("#ranking input:checked").count() == 1
        assert page.locator("#choices tbody tr:visible").count() == 2


@pytest.mark.slow
def test_a_plain_grid_has_the_colours_of_its_curves_and_the_graph_has_tooltips(browser, tmp_path):
    """An unticked cell leaves the chart of the grid, too."""
    result = fedsim.sweep(RING | {"name": "grid"}, sweep=GRID, folder=tmp_path)
    with opened(browser, write(result).resolve().as_uri()) as page:
        page.locator("#ranking input").first.uncheck()
        drawn = page.evaluate(DRAWN)
        assert sorted(drawn["tuning-chart"]["colour"]) == sorted(set(drawn["curves"]["colour"]))
        assert len(drawn["tuning-chart"]["colour"]) == 2
        titles = page.evaluate("""() => {
            const canvas = document.querySelector("#panels canvas"), titles = new Set();
            for (let offsetX = 0; offsetX < canvas.clientWidth; offsetX += 3)
                for (let offsetY = 0; offsetY < canvas.clientHeight; offsetY += 3)
                    canvas.onmousemove({ offsetX, offsetY }), titles.add(canvas.title);
            return [...titles];
        }""")
        assert "edge 0 – 1: 960 bytes" in titles
        assert sum(title.startswith("node") for title in titles) == 6


@pytest.mark.slow
def test_tooltips_and_the_line_under_a_graph_name_the_right_items(browser, tmp_path):
    """The edges of this dense graph come close to each other. The reference is the file of frames."""
    topology = {"kind": "random_geometric", "n": 30, "radius": 0.4}
    gossip = {"algorithm": {"kind": "dadao"}, "schedule": {"horizon": 30}}
    result = fedsim.run(RING | gossip | {"name": "dense", "topology": topology}, folder=tmp_path)
    frames = read_frames(result.folder)
    with opened(browser, write(result).resolve().as_uri()) as page:
        edges, nodes = page.evaluate("""() => {
            const { prototype } = CanvasRenderingContext2D, { arc, moveTo, lineTo } = prototype;
            const centres = [], ends = [], { canvas } = state.graphs[0];
            prototype.arc = (x, y) => centres.push([x, y]);
            prototype.moveTo = prototype.lineTo = (x, y) => ends.push([x, y]);
            drawGraphs();
            Object.assign(prototype, { arc, moveTo, lineTo });
            const at = ([offsetX, offsetY]) => (canvas.onmousemove({ offsetX, offsetY }), canvas.title);
            const middle = (k) => [0, 1].map((axis) => (ends[k][axis] + ends[k + 1][axis]) / 2);
            const middles = [...ends.keys()].filter((k) => k % 2 === 0).map(middle);
            return [middles.map(at), centres.map(at)];
        }""")
        line = page.inner_text("#panels .note").replace("\xa0", " ")
    assert [title.partition(":")[0] for title in nodes] == [f"node {node}" for node in range(30)]
    assert all(
        title.startswith((f"edge {i} – {j}:", "node")) for title, (i, j) in zip(edges, frames.edges, strict=True)
    )
    assert sum(title.startswith("edge") for title in edges) > len(edges) / 2
    assert line.startswith("Busiest edges: {} – {} (".format(*frames.edges[frames.bytes[-1].argmax()]))
    assert f"Worst nodes: {frames.log_error[-1].argmax()} (" in line


@pytest.mark.slow
def test_marks_and_tooltips_tell_the_reason_and_follow_the_slider(browser, tmp_path):
    """A diverged cell has another mark than a slow one. Equal errors name no worst node."""
    grid = {
        "sweep": {"algorithm.eta": [1e-6, 0.05, 1e30]},
        "select": {"to": "distance=0.5", "cost": "round", "seeds": 1},
    }
    result = fedsim.sweep(RING | grid | {"name": "marks"}, folder=tmp_path)
    with opened(browser, write(result).resolve().as_uri()) as page:
        cells = page.evaluate(DRAWN)["tuning-chart"]
        assert cells["marker"] == ["cross", "circle", "x"]
        assert [tip.partition(": ")[2] for tip in cells["tip"][::2]] == ["too slow for a value", "1 diverged"]
        last = page.evaluate("""() => {
            const { canvas } = state.graphs[0];
            for (let offsetY = 0; !canvas.title.startsWith("node"); offsetY += 3)
                for (let offsetX = 0; offsetX < canvas.clientWidth && !canvas.title.startsWith("node"); offsetX += 9)
                    canvas.onmousemove({ offsetX, offsetY });
            return canvas.title;
        }""")
        page.fill("#slider", "0")
        assert page.get_attribute("#panels canvas", "title") not in ("", last)
        assert "Each node has the error" in page.inner_text("#panels .note")
        assert "Only the tuning seed 1 was used" in page.inner_text("#choices")


@pytest.mark.slow
def test_a_grid_shows_all_cells_and_hiding_a_variant_only_removes_its_curve(browser, tmp_path):
    """The zoom and the graph stay. The consensus error starts at 0, which does not stretch its axis."""
    variants = {name: {"algorithm": {"kind": name}} for name in ("nids", "extra", "decentralized_sgd")}
    grid = {"algorithm.eta": [0.01, 0.02, 0.04, 50]}
    result = fedsim.sweep(RING | {"name": "many", "variants": variants}, sweep=grid, folder=tmp_path)
    with opened(browser, write(result).resolve().as_uri()) as page:
        assert sorted(page.evaluate(DRAWN)["tuning-chart"]["x"]) == sorted(3 * grid["algorithm.eta"])
        page.select_option("#metric", "consensus")
        least = min(run.column("consensus")[1:].min() for run in result.runs)
        assert page.evaluate(TICKS, "curves")[1]["start"] > least / 100
        page.evaluate("state.figures.curves.figure.x_range.setv({ start: 10, end: 50 })")
        while (box := page.locator("#ranking input:checked").first).count():
            box.click()
            assert [page.evaluate(TICKS, "curves")[0][end] for end in ("start", "end")] == [10, 50]
            assert page.is_visible("#graph")
        assert not page.evaluate("state.figures.curves.layers.flatMap(([, rows]) => rows.filter((row) => row.name))")
        page.click("[data-reset=curves]")
        assert page.evaluate(TICKS, "curves")[0]["end"] > 100

        n_open = page.locator("details[open]").count()
        page.evaluate("['beforeprint', 'afterprint'].forEach((name) => dispatchEvent(new Event(name)))")
        assert page.locator("details[open]").count() == n_open
    tame = fedsim.run(RING | {"name": "tame"}, folder=tmp_path / "tame")
    bottom, _ = fedsim.plot(tame, metric="consensus").figure.axes[0].get_ylim()
    assert 0.5 < bottom / tame.column("consensus")[1:].min() < 1


@pytest.mark.slow
def test_close_values_get_more_digits_and_an_unnamed_scenario_the_name_of_its_folder(browser, tmp_path):
    """With three digits, the order of the table could not be read."""
    runs = [(name, 0, [9, end]) for name, end in (("a", 0.21001), ("b", 0.21012), ("c", 0.5))]
    with opened(browser, write(written_results.study(tmp_path / "close", runs)).resolve().as_uri()) as page:
        assert page.locator("#ranking td:nth-child(2)").all_inner_texts() == ["0.2100", "0.2101", "0.5"]
    unnamed = {name: section for name, section in RING.items() if name != "name"}
    result = fedsim.sweep(unnamed, sweep=GRID, select={"metric": "distance", "seeds": 1}, folder=tmp_path / "mine")
    with opened(browser, write(result).resolve().as_uri()) as page:
        assert (page.title(), page.inner_text("#ranking label")) == ("mine", "mine†")


@pytest.mark.slow
def test_a_swipe_over_a_chart_scrolls_a_phone(browser, study):
    """It does not zoom."""
    with opened(browser, write(study).resolve().as_uri(), 390, has_touch=True, is_mobile=True) as page:
        page.wait_for_timeout(500)
        box = page.locator("#curves").bounding_box()
        session = page.context.new_cdp_session(page)
        for kind, up in ("touchStart", 0), *(("touchMove", up) for up in range(20, 140, 20)):
            point = {"x": 200, "y": min(box["y"] + 200, 780) - up}
            session.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": [point]})
        session.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
        page.wait_for_timeout(300)
        assert page.evaluate("scrollY") > 50


@pytest.mark.slow
def test_a_fault_of_the_page_fails_these_tests(browser, study, tmp_path):
    """The page's policy bars a script that was not hashed, and a picture from elsewhere."""
    for addition in ("<script>1</script>", '<img src="other.png">'):
        (tmp_path / "page.html").write_text(html(study).replace("</main>", f"{addition}</main>"), encoding="utf-8")
        with (
            pytest.raises(AssertionError, match=r"blocked|violates"),
            opened(browser, (tmp_path / "page.html").as_uri()),
        ):
            pass


@pytest.mark.slow
def test_the_live_page_follows_a_study_from_before_its_start(browser, tmp_path):
    """The curve grows, menus and open details stay as they are, and there is no winner before the end."""
    with closing(fedsim.watch(tmp_path / "study")) as watch, opened(browser, watch.url) as page:
        assert "There are no results" in page.inner_text("h1")

        def look(name, now, horizon, row):
            if name == "d-sgd-seed0" and now in (4, 9):
                for _ in range(200):
                    page.wait_for_timeout(100)
                    if len(page.evaluate(DRAWN).get("curves", {}).get("x", ())) == now + 1:
                        break
                seen.append(
                    (len(page.evaluate(DRAWN)["curves"]["x"]), page.input_value("#cost"), page.inner_text("h1"))
                )
                page.select_option("#cost", "round")
                page.evaluate("document.getElementById('played').open = true")
                assert "quadratic" in page.inner_text("#played")

        seen = []
        fedsim.run(STUDY | {"name": "live"}, folder=tmp_path / "study", progress=look)
        waiting = "There is no answer until all runs have ended."
        assert seen == [(5, "communications", waiting), (10, "round", waiting)]
        page.locator("h1", has_text="Final").wait_for()
        assert "quadratic" in page.inner_text("#played")
        assert fedsim.load(tmp_path / "study").digest in page.locator("#again").text_content()
        assert page.input_value("#cost") == "round"


@pytest.mark.slow
def test_the_page_of_a_notebook_takes_new_data_from_its_parent(browser, study, tmp_path):
    """The frame has no access to the notebook, and no connection."""
    from html import escape

    frame = escape(page_of(Watch(tmp_path / "nothing").data(), "notebook"))
    (tmp_path / "cell.html").write_text(
        f'<meta charset=utf-8><iframe sandbox="allow-scripts" srcdoc="{frame}"></iframe>', encoding="utf-8"
    )
    with opened(browser, (tmp_path / "cell.html").as_uri()) as page:
        page.evaluate("data => frames[0].postMessage(data, '*')", Watch(study).data())
        page.frame_locator("iframe").locator("#ranking tbody tr").nth(1).wait_for()
        assert study.digest in page.frame_locator("iframe").locator("#again").text_content()


@pytest.mark.slow
def test_the_live_page_of_a_tuning_has_details_before_a_cell_is_selected(tmp_path):
    """They count the tuning runs, and later have the settings of the selected cell."""
    watch, seen = Watch(tmp_path), []
    tuned = RING | {"name": "tuned", "sweep": {"algorithm.eta": [0.01, 0.05]}}
    look = lambda *_: seen.append(watch.data()["html"]["rest"])
    result = fedsim.sweep(tuned, select={"metric": "distance", "seeds": 1}, folder=tmp_path, progress=look)
    assert "The tuning has had 2 runs so far: 1 finished, 1 waiting." in seen[0]
    assert f"algorithm.eta</th><td>{result.runs[0].settings['algorithm']['eta']}" in seen[-1]


@pytest.mark.slow
def test_the_server_answers_two_paths_and_writes_nothing(study):
    """It listens on the loopback address, and needs the token and a local host name."""
    files = {file: file.stat().st_mtime_ns for file in study.folder.rglob("*")}
    with closing(fedsim.watch(study)) as watch:
        address = urlsplit(watch.url)

        def ask(path, method="GET", **headers):
            with closing(http.client.HTTPConnection(address.hostname, address.port)) as connection:
                connection.request(method, path, headers={name.replace("_", "-"): v for name, v in headers.items()})
                response = connection.getresponse()
                return response.status, response.headers["ETag"], response.read()

        status, version, body = ask(f"{address.path}data", Host="localhost:1")
        assert (address.hostname, status, json.loads(body)["hasEnded"]) == ("127.0.0.1", 200, True)
        assert ask(f"{address.path}data", If_None_Match=version)[::2] == (304, b"")
        wrong = ("/", "/token/data", f"{address.path}study.json", f"{address.path}../study.json")
        assert [ask(path)[0] for path in wrong] == [404] * 4
        assert ask(address.path, Host="other.invalid")[0] == 404
        assert ask(address.path, "POST")[0] == 501
        with pytest.raises(fedsim.InputError, match="this port cannot be used"):
            fedsim.watch(study, address.port)
    assert {file: file.stat().st_mtime_ns for file in study.folder.rglob("*")} == files
