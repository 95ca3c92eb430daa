"""Shows the page of a study while it runs: from a server on the loopback address, or in a notebook.

Both only read the folder, and run none of its code.
"""

from __future__ import annotations

import json
import secrets
import sys
import threading
import zlib
from contextlib import suppress
from functools import partial
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.errors import FedsimError, InputError
from fedsim.report.page import details_of, live_data, no_data, page_of
from fedsim.results.answer import answer
from fedsim.results.folder import FRAMES, RUN, RunFolder
from fedsim.results.labels import published
from fedsim.results.recorder import PARQUET, STREAM
from fedsim.results.result import STUDY, Folder, Result, load, with_runs
from fedsim.results.trials import TABLE, offsets_in

SECONDS_BETWEEN_UPDATES = 2.0
HOST = "127.0.0.1"
NO_RESULTS = ()  # the state of a folder that has neither a run nor a study


def watch(folder: Folder, port: int | None = None) -> Watch:
    """Show the page of a run or a study, and update it every two seconds. The call returns at once.

    In Jupyter, the page appears below the cell, and is updated until all runs have ended. Elsewhere, a server on
    127.0.0.1 shows it at the `url` of the returned object, until you call its method `close`.

    Args:
        folder: the folder of the results. It need not exist yet.
        port: the port of the server (default: any free one). With a port, a notebook also gets a server.

    Raises:
        InputError: the folder is damaged, or the port cannot be used.
    """
    page = Watch(folder)
    ipython = sys.modules.get("IPython")
    if port is None and ipython and "ipykernel" in sys.modules and ipython.get_ipython():
        page.display()
    else:
        page.serve(port or 0)
    return page


class Watch:
    """The page of a run or a study that follows its folder.

    Attributes:
        folder: the folder, which need not exist yet.
        url: the address of the page, or an empty text in a notebook.
    """

    def __init__(self, folder: Folder) -> None:
        self.folder = Path(folder)
        self.url = ""
        self._run_cache: dict[Path, _CachedRun] = {}
        self._folder_snapshot: Any = None  # the folder's facts, file stamps and statuses at the last update
        self._statuses: list[str] | None = None  # the status of each run at the last update
        self._details_html = ""
        self._page_data: dict[str, Any] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._server: ThreadingHTTPServer | None = None

    def __repr__(self) -> str:
        return f"Watching {self.folder}" + (f" at {self.url}" if self.url else "")

    def close(self) -> None:
        """Stop the updates, and the server if there is one."""
        self._closed.set()
        if self._server:
            self._server.shutdown()
            self._server.server_close()

    def wait(self) -> None:
        """Block until another thread calls `close`."""
        while not self._closed.wait(1.0):  # Windows handles Ctrl-C between two waits only.
            pass

    def data(self) -> dict[str, Any]:
        """Return the data of the page. They are only computed again if files have changed."""
        with self._lock:
            try:
                self._update()
            except FedsimError, OSError:
                # A run may have replaced a file while it was read. The next call sees the new one.
                self._run_cache.clear()
                if not self._page_data:
                    raise
            return self._page_data

    def _update(self) -> None:
        """Read the folder, and compute `_page_data` again if a file or the status of a run has changed."""
        if not ((self.folder / STUDY).exists() or RunFolder(self.folder).has_run):
            if self._folder_snapshot != NO_RESULTS:
                self._page_data = no_data(self.folder)
                self._folder_snapshot = NO_RESULTS
                self._statuses = None
            return

        result = with_runs(load(self.folder), choose=self._refresh_cache_entry)
        runs = [*result.runs, *(result.tuning.runs if result.tuning else ())]
        cache_entries = [self._run_cache[run.folder] for run in runs]
        snapshot = (result.facts, [(entry.files, entry.status) for entry in cache_entries])
        statuses = [run.status for run in runs]
        if snapshot == self._folder_snapshot:
            return

        # The details are the sections that the page shows on request. Their HTML is slow to write, so it only gets
        # figures when all runs have ended. Until then, it is reused as long as no status changes.
        study_answer = answer(published(result))
        has_ended = all(run.ending.has_ended for run in runs)
        details_html = self._details_html
        if has_ended or statuses != self._statuses:
            details_html = details_of(study_answer, with_figures=has_ended)
        self._page_data = live_data(study_answer, details_html)

        # These values are stored last, so that an update that has failed is repeated.
        self._folder_snapshot = snapshot
        self._details_html = details_html
        self._statuses = statuses

    def _refresh_cache_entry(self, run: Result) -> Result:
        """Update the cache entry of a newly loaded run, and return the result to use.

        If the run's files are unchanged, this is the cached result, which already has their content in memory.
        Otherwise, it is `run`.
        """
        files = _file_stamps(run.folder)
        cached = self._run_cache.get(run.folder)
        current = cached.result if cached and cached.files == files else run
        # `status` is a property that checks every time whether a running process still exists. So even a cached result
        # notices that its run was killed, which changes no file.
        self._run_cache[run.folder] = _CachedRun(current, files, current.status)
        return current

    def serve(self, port: int) -> None:
        """Start the server in a thread.

        Raises:
            InputError: the port cannot be used.
        """
        token = secrets.token_urlsafe(16)
        self.data()  # A damaged folder raises its error here, and not in the server's thread.
        try:
            self._server = ThreadingHTTPServer((HOST, port), partial(_Handler, self, token))
        except (OSError, OverflowError) as error:
            raise InputError(f"--port {port}: this port cannot be used ({error}). Choose another one") from None
        self.url = f"http://{HOST}:{self._server.server_port}/{token}/"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def display(self) -> None:
        """Show the page in the notebook. A thread passes new data to it through a second, invisible output."""
        from IPython.display import Javascript, display

        frame_id = f"fedsim-{secrets.token_hex(8)}"
        data = self.data()
        display({"text/html": _iframe(frame_id, page_of(data, live="notebook"))}, raw=True)
        script_output = display(Javascript(""), display_id=True)
        threading.Thread(target=self._send_updates, args=(script_output, frame_id, data), daemon=True).start()

    def _send_updates(self, script_output: Any, frame_id: str, shown: dict[str, Any]) -> None:
        """Send new data to the page in a notebook at intervals, until all runs have ended or `close` is called.

        Args:
            script_output: IPython's handle of the invisible output that runs the scripts, or None if there is none.
            frame_id: the id of the page's iframe.
            shown: the data that the page shows at first.
        """
        from IPython.display import Javascript

        if not script_output:
            return
        while not shown["hasEnded"]:
            was_closed = self._closed.wait(SECONDS_BETWEEN_UPDATES)
            if was_closed:
                return
            latest = self.data()  # This is the same object as before if nothing has changed.
            if latest is not shown:
                shown = latest
                script_output.update(Javascript(_sending_script(frame_id, latest)))


class _CachedRun(NamedTuple):
    """A run that was read, with the name, time and size of each of its files and its status at that moment."""

    result: Result
    files: list[tuple[str, int, int]]
    status: str


def _file_stamps(folder: Path) -> list[tuple[str, int, int]]:
    """Return the name, the time of the last change and the size of each file of a run that the page reads."""
    stamps = [(TABLE, offsets_in(folder.parent).get(folder.name, -1), 0)]  # A new row of a trial has a new position.
    for name in (RUN, STREAM, PARQUET, FRAMES):
        with suppress(FileNotFoundError):
            stat = (folder / name).stat()
            stamps.append((name, stat.st_mtime_ns, stat.st_size))
    return stamps


def _iframe(frame_id: str, page_html: str) -> str:
    """Return the HTML of an iframe that contains a whole page."""
    attributes = f'id="{frame_id}" sandbox="allow-scripts" style="width: 100%; height: 1150px; border: 0"'
    return f'<iframe {attributes} srcdoc="{escape(page_html)}"></iframe>'


def _sending_script(frame_id: str, data: dict[str, Any]) -> str:
    """Return JavaScript that passes new data to the page in an iframe."""
    frame = f'document.getElementById("{frame_id}")'
    send = f'() => {frame}?.contentWindow.postMessage({json.dumps(data)}, "*")'
    # A saved notebook runs this script before the page has loaded, so it also waits for that.
    return f'{{const send = {send}; send(); {frame}?.addEventListener("load", send)}}'


class _Handler(BaseHTTPRequestHandler):
    """Answers a request for the page at `/TOKEN/`, or for its data at `/TOKEN/data`."""

    def __init__(self, page: Watch, token: str, *request: Any) -> None:
        self._page = page
        self._token = token
        super().__init__(*request)  # This already handles the request.

    def do_GET(self) -> None:
        """Send the page or its data. Any other request gets the error 404."""
        secret, slash, name = self.path.removeprefix("/").partition("/")
        is_known_path = bool(slash) and name in ("", "data")  # `/TOKEN/` or `/TOKEN/data`
        if not self._is_allowed(secret) or not is_known_path:
            self.send_error(404)
        elif name == "data":
            self._send(json.dumps(self._page.data()), "application/json")
        else:
            self._send(page_of(self._page.data(), "server"), "text/html")

    def _is_allowed(self, secret: str) -> bool:
        """Return whether the request is addressed to this machine and has the token."""
        # Another host name means that a foreign site has pointed its name at this machine.
        host = (self.headers["Host"] or "").partition(":")[0]
        has_token = secrets.compare_digest(secret.encode(), self._token.encode())
        return has_token and host in (HOST, "localhost")

    def _send(self, text: str, content_type: str) -> None:
        """Send a text, or only the status 304 if the browser already has it."""
        body = text.encode()
        version = f'"{zlib.crc32(body)}"'
        is_known = self.headers["If-None-Match"] == version
        self.send_response(304 if is_known else 200)
        self.send_header("Content-Type", f"{content_type}; charset=utf-8")
        self.send_header("ETag", version)
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        with suppress(ConnectionError):
            self.wfile.write(b"" if is_known else body)

    def log_message(self, format: str, *args: Any) -> None:
        """Write no log, which would contain the token."""
