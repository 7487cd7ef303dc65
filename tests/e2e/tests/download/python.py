"""Calls the functions of the installed package ossc_agent. `python.rs` provides the store."""

import contextlib
import io
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import threading
import time
import unittest
from unittest import mock

import ossc_agent

BUCKET = "/".join(os.environ["MODEL_URL"].split("/")[:3])
SMALL, STALLED = f"{BUCKET}/small/", f"{BUCKET}/stalled/"


def cache(*words):
    return subprocess.run([ossc_agent.find_program(), "cache", *words], capture_output=True, text=True, check=False)


def is_in_use(url):
    return any(entry["in_use"] for entry in json.loads(cache("ls", "--json").stdout) if entry["url"] + "/" == url)


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


class Terminal(io.StringIO):
    def isatty(self):
        return True


class Functions(unittest.TestCase):
    def test_the_package_is_typed(self):
        self.assertTrue(pathlib.Path(ossc_agent.__file__).with_name("py.typed").exists())

    def test_a_download_returns_its_folder(self):
        self.assertEqual(ossc_agent.download(os.environ["MODEL_URL"], "model"), os.path.abspath("model"))
        part = ossc_agent.download(os.environ["MODEL_URL"], pathlib.Path("~/part"), include="config.json")
        self.assertEqual([path.name for path in pathlib.Path(part).glob("[!.]*")], ["config.json"])

    def test_the_cache_keeps_the_folder_of_this_process(self):
        folder = pathlib.Path(ossc_agent.download(SMALL))
        self.assertEqual((folder / "config.json").read_text(), "small/config.json")
        self.assertEqual(str(folder.parents[1]), cache("dir").stdout.strip())
        self.assertEqual(cache("rm", SMALL).returncode, 4)
        self.assertEqual(ossc_agent.download(SMALL, cache_dir="other"), str(folder))

    def test_a_folder_is_free_when_each_load_has_released_it(self):
        url = f"{BUCKET}/released/"
        folder = ossc_agent.download(url)
        with ossc_agent.start(url) as load:
            load.wait()
        self.assertRaises(ValueError, ossc_agent.release, url)
        ossc_agent.release(pathlib.Path(folder))
        self.assertTrue(is_in_use(url))

        again = ossc_agent.start(url).wait()
        load.cancel()
        load.cancel()
        self.assertRaises(ossc_agent.Cancelled, load.wait)
        worker = os.fork()
        if worker == 0:
            ossc_agent.release(again)
            os._exit(0)
        os.waitpid(worker, 0)
        self.assertTrue(is_in_use(url))

        ossc_agent.release(again)
        self.assertEqual(cache("rm", url).returncode, 0)
        ossc_agent.release(again)
        ossc_agent.download(url)
        self.assertTrue(is_in_use(url))

    def test_the_url_of_a_part_stands_for_its_series(self):
        folder = pathlib.Path(ossc_agent.download(f"{BUCKET}/split/m-00001-of-00002.gguf"))
        self.assertEqual(len(list(folder.glob("*.gguf"))), 2)

    def test_the_cache_has_the_files_that_no_engine_reads(self):
        folder = pathlib.Path(ossc_agent.download(f"{BUCKET}/trained/"))
        for name in ["onnx/model.onnx", "checkpoint-500/model.safetensors", "optimizer.pt", "model.safetensors"]:
            self.assertEqual((folder / name).read_text(), f"trained/{name}")

    def test_an_unreadable_checkpoint_gives_a_warning_unless_all_files_are_required(self):
        url = f"{BUCKET}/archived/"
        with self.assertLogs("ossc_agent", "WARNING") as logs:
            folder = pathlib.Path(ossc_agent.start(url).wait())
        self.assertEqual([path.name for path in folder.glob("[!.]*")], ["model.safetensors"])
        self.assertIn("without checkpoint-1/", logs.output[-1])

        self.assertRaises(ossc_agent.IncompleteError, ossc_agent.download, url, args=["--all-files"])

    def test_a_handle_returns_at_once_and_can_be_cancelled(self):
        load = ossc_agent.start(STALLED)
        wait_until(lambda: load.progress.ready > 0)
        self.assertLess(load.progress.ready, load.progress.total)
        self.assertRaises(TimeoutError, load.wait, timeout=0)
        self.assertFalse(load.done())
        self.assertTrue(is_in_use(STALLED))
        load.cancel()
        self.assertRaises(ossc_agent.Cancelled, load.wait)
        self.assertFalse(is_in_use(STALLED))

    def test_a_forked_worker_gets_the_folder(self):
        with ossc_agent.start(SMALL, "forked") as load:
            worker = os.fork()
            if worker == 0:
                status = 1
                try:
                    os.chdir("/")
                    status = int(pathlib.Path(load.wait(timeout=30), "config.json").read_text() != "small/config.json")
                finally:
                    os._exit(status)
            self.assertEqual(os.waitpid(worker, 0)[1], 0)
            self.assertEqual(load.wait(), os.path.abspath("forked"))

    def test_keyboard_interrupt_stops_the_load(self):
        screen = Terminal()

        def interrupt():
            wait_until(screen.getvalue)
            os.kill(os.getpid(), signal.SIGINT)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Thread(target=interrupt).start()
        with contextlib.redirect_stderr(screen), self.assertRaises(KeyboardInterrupt):
            ossc_agent.download(STALLED)
        self.assertFalse(is_in_use(STALLED))

    def test_the_end_of_a_block_or_of_python_stops_the_load(self):
        with self.assertRaises(KeyboardInterrupt), ossc_agent.start(STALLED) as load:
            raise KeyboardInterrupt
        self.assertTrue(load.done())
        script = f"import ossc_agent\nload = ossc_agent.start({STALLED!r})\nwhile not load.progress.total: pass"
        subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
        self.assertFalse(is_in_use(STALLED))

    def test_a_bar_appears_only_in_a_terminal_or_a_notebook(self):
        for screen, modules, progress, has_bar in [
            (Terminal(), {}, None, True),
            (io.StringIO(), {"ipykernel": mock.Mock()}, None, True),
            (io.StringIO(), {}, None, False),
            (io.StringIO(), {}, True, True),
            (Terminal(), {}, False, False),
        ]:
            with contextlib.redirect_stderr(screen), mock.patch.dict(sys.modules, modules):
                ossc_agent.download(SMALL, progress=progress)
            self.assertRegex(screen.getvalue(), r"100%.*\n\Z" if has_bar else r"\A\Z")

    def test_each_failure_has_its_exception(self):
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            unreachable = {"endpoint": f"http://127.0.0.1:{closed.getsockname()[1]}"}
            for kind, status, words, url, options in [
                (ossc_agent.SettingsError, 2, "--nonsense", SMALL, {"args": ["--nonsense"]}),
                (ossc_agent.SettingsError, 2, "OSSC_CACHE_DIR", SMALL, {"env": {"OSSC_CACHE_DIR": "$DISK"}}),
                (ossc_agent.RefusedError, 3, "nothing", f"{BUCKET}/nothing/", {}),
                (ossc_agent.StorageError, 4, "/usr/share/model", SMALL, {"local_dir": "/usr/share/model"}),
                (ossc_agent.UnreachableError, 6, "127.0.0.1", SMALL, unreachable),
                (ossc_agent.IncompleteError, 10, "broken.bin", f"{BUCKET}/failing/", {}),
            ]:
                with self.subTest(kind), self.assertRaises(kind) as caught:
                    ossc_agent.download(url, **options)
                self.assertEqual(caught.exception.status, status)
                self.assertIn(words, str(caught.exception))


unittest.main()
