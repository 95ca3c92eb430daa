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
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from fedsim.errors import FedsimError, InputError
from fedsim.report.page import details_of, live_data, no_data, page_of
from fedsim.results.answer import answer
from fedsim.results.folder import FRAMES, RUN
from fedsim.results.recorder import PARQUET, STREAM
from fedsim.results.result import ENDED, STUDY, Folder, Result, load, with_runs

PAUSE = 2.0  # seconds between two updates
HOST = "127.0.0.1"


class Watch:
    """The page of a run or a study that follows its folder.

    Attributes:
        folder: the folder, which need not exist yet.
        url: the address of the page, or an empty text in a notebook.
    """

    def __init__(self, folder: Folder) -> None:
        self.folder = Path(folder)
        self.url = ""
        self._runs: dict[Path, tuple[Any, Result]] = {}  # runs that were read, with the state of their files
        self._state: Any = None  # of all files
        self._statuses: list[str] | None = None  # of all runs, when the details were written
        self._data: dict[str, Any] = {}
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
        """Return when another thread has called `close`."""
        while not self._closed.wait(1.0):  # Windows handles Ctrl-C between two waits only.
            pass

    def _update(self) -> None:
        """Compute the data again if files have changed. Runs whose files are unchanged are not read again."""
        if not any((self.folder / name).exists() for name in (RUN, STUDY)):
            # The state `()` marks that the page already shows a folder without results.
            if self._state != ():
                self._data = no_data(self.folder)
                self._state = ()
                self._statuses = None
            return
        result = with_runs(load(self.folder), self._kept)
        runs = [*result.runs, *(result.tuning.runs if result.tuning else ())]
        # The state has the facts of the result, and for each run the state of its files and its status; see `_kept`.
        state = (result.facts, [self._runs[run.folder][0] for run in runs])
        statuses = [run.status for run in runs]
        if state != self._state:
            outcome = answer(result)
            # The details take longer than the rest. They are written again when a run starts or ends.
            is_known = statuses == self._statuses
            has_ended = all(status in ENDED for status in statuses)
            if is_known and not has_ended:
                details = self._data["html"]["rest"]
            else:
                details = details_of(outcome, has_ended)
            self._data = live_data(outcome, details)
            self._state = state
            self._statuses = statuses

    def _kept(self, run: Result) -> Result:
        """Return the cached result of a run if its files are unchanged, and otherwise cache and return `run`."""
        file_state: list[Any] = []
        for name in (RUN, STREAM, PARQUET, FRAMES):
            with suppress(FileNotFoundError):
                stat = (run.folder / name).stat()
                file_state += [name, stat.st_mtime_ns, stat.st_size]
        # A cached state lists the names, times and sizes of the files, followed by the status of the run.
        old_state, cached = self._runs.get(run.folder, ([], run))
        current = cached if old_state[:-1] == file_state else run
        # A run whose process was killed changes its status, but no file.
        self._runs[run.folder] = [*file_state, current.status], current
        return current

    def data(self) -> dict[str, Any]:
        """Return the data of the page. They are only computed again if files have changed."""
        with self._lock:
            try:
                self._update()
            except (FedsimError, OSError):
                # A run may have replaced a file while it was read. The next call sees the new one.
                self._runs.clear()
                if not self._data:
                    raise
            return self._data

    def serve(self, port: int) -> None:
        """Start the server in a thread.

        Raises:
            InputError: the port cannot be used.
        """
        token = secrets.token_urlsafe(16)
        watch = self
        self.data()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                # Another host name means that a foreign site has pointed its name at this machine.
                is_local = (self.headers["Host"] or "").partition(":")[0] in (HOST, "localhost")
                secret, slash, name = self.path.removeprefix("/").partition("/")
                has_token = secrets.compare_digest(secret.encode(), token.encode())
                if not (is_local and has_token and slash and name in ("", "data")):
                    return self.send_error(404)
                text = json.dumps(watch.data()) if name else page_of(watch.data(), "server")
                body = text.encode()
                version = f'"{zlib.crc32(body)}"'
                is_known = self.headers["If-None-Match"] == version
                self.send_response(304 if is_known else 200)
                self.send_header("Content-Type", f"{'application/json' if name else 'text/html'}; charset=utf-8")
                for header in (("ETag", version), ("Cache-Control", "no-store"), ("Referrer-Policy", "no-referrer")):
                    self.send_header(*header)
                self.end_headers()
                with suppress(ConnectionError):
                    self.wfile.write(b"" if is_known else body)

            def log_message(self, format: str, *args: Any) -> None:
                """Write no log, which would contain the token."""

        try:
            self._server = ThreadingHTTPServer((HOST, port), Handler)
        except (OSError, OverflowError) as error:
            raise InputError(f"--port {port}: this port cannot be used ({error}). Choose another one") from None
        self.url = f"http://{HOST}:{self._server.server_port}/{token}/"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def display(self) -> None:
        """Show the page in the notebook. A thread passes new data to it through a second, invisible output."""
        from IPython.display import Javascript, display

        name = f"fedsim-{secrets.token_hex(8)}"
        data = self.data()
        frame = f'<iframe id="{name}" sandbox="allow-scripts" style="width: 100%; height: 1150px; border: 0"'
        display({"text/html": f'{frame} srcdoc="{escape(page_of(data, "notebook"))}"></iframe>'}, raw=True)
        handle = display(Javascript(""), display_id=True)

        def follow(shown: dict[str, Any]) -> None:
            while handle and not shown["hasEnded"] and not self._closed.wait(PAUSE):
                if (now := self.data()) is not shown:
                    shown = now
                    target = f'document.getElementById("{name}")'
                    # A saved notebook runs this script before the page has loaded, so it also waits for that.
                    send = f'() => {target}?.contentWindow.postMessage({json.dumps(now)}, "*")'
                    handle.update(
                        Javascript(f'{{const send = {send}; send(); {target}?.addEventListener("load", send)}}')
                    )

        threading.Thread(target=follow, args=(data,), daemon=True).start()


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
