"""The page in Chromium: menus, table, slider and live updates, without a script error or a request to the outside."""

import http.client
import json
import os
import shutil
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest
from support import written_results

import fedsim
from fedsim.report.page import html, page_of, write
from fedsim.report.watch import Watch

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
def opened(browser, url, width=1280):
    """Yield a page. At the end, it must not have had an error, a warning, or a request to another place."""
    faults = []
    with closing(browser.new_page(viewport={"width": width, "height": 800})) as page:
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
