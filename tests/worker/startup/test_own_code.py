"""Which of the user's code is plain, so that a standby may import the libraries that follow it."""

import pytest

from zrun.worker.startup import own_code

IMPORTS = "import functools, logging, os, sys, torch, library, mine\nfrom dataclasses import dataclass, field\n"


@pytest.fixture
def is_plain(tmp_path):
    def judge(source, line=None):
        (file := tmp_path / "module.py").write_text(source)
        status = file.stat()
        executed = own_code.Executed(str(file), f"{status.st_size}:{status.st_mtime_ns}", line)
        return own_code.is_plain(executed, user_packages={"mine", "profile"})

    return judge


@pytest.mark.parametrize(
    "source",
    [
        '"""A docstring with a wrong escape: \\d."""',
        "from . import layers\nfrom mine import *",
        "SIZES, DTYPE = [1, 2], torch.float32",
        "logger: logging.Logger = logging.getLogger(__name__)",
        "HERE = os.path.dirname(__file__)\nDATA = os.path.join(HERE, 'data').lower()",
        "DEBUG = bool(int(os.environ.get('DEBUG', 0)))",
        "def patch(limit=2):\n    library.LIMIT = limit",
        "patch = lambda: mine.patch()",
        "@functools.lru_cache(maxsize=1)\ndef load(): ...",
        "@dataclass(frozen=True)\nclass Job:\n    model: mine.Model = field(default_factory=mine.Model)",
        "class Net(torch.nn.Module):\n    @torch.no_grad()\n    def generate(self): ...",
        "class Net:\n    @property\n    def size(self): ...\n    @size.setter\n    def size(self, value): ...",
        "try:\n    import apex\nexcept ImportError as error:\n    raise RuntimeError('install apex') from error",
        "if sys.version_info < (3, 11):\n    import tomli\nelse:\n    import tomllib",
        "if __name__ == '__main__':\n    mine.main()",
    ],
)
def test_imports_definitions_and_assignments_to_own_names_are_plain(is_plain, source):
    assert is_plain(IMPORTS + source)


@pytest.mark.parametrize(
    "source",
    [
        "library.LIMIT = 2",
        "size, library.LIMIT = 1, 2",
        "library.MODELS['mine'] = mine.Model",
        "del library.LIMIT",
        "from library import MODELS\nMODELS += [mine.Model]",
        "os.environ['MODE'] = 'offline'",
        "logging.basicConfig()",
        "_ = torch.manual_seed(0)",
        "logger = mine.get_logger()",
        "setup = mine.setup\nDONE = setup()",
        "from mine import *\nDONE = setup()",
        "def print(): ...\nDONE = print()",
        "import profile\nDONE = profile.start()",
        "_ = [setattr(library, name, int) for name in ('int', 'long')]",
        "from unittest import mock\nload = mock.patch('torch.load').start()",
        "import runpy\nSETTINGS = runpy.run_path('settings.py')",
        "try:\n    from mine import setup\nexcept ImportError:\n    setup = dict\nDONE = setup()",
        "try:\n    import apex\nexcept ImportError:\n    library.FUSED = False",
        "if os.path.exists('checkpoint'):\n    library.LIMIT = 2",
        "if mine.patch():\n    pass",
        "assert 'library' not in sys.modules",
        "for name in mine.NAMES:\n    pass",
        "with mine.patched():\n    import other",
        "@library.register\ndef model(): ...",
        "@mine.patch(library)\ndef forward(): ...",
        "def train(settings=mine.setup()): ...",
        "class Net:\n    library.LIMIT = 2",
        "class Net(metaclass=mine.Registered): ...",
        "class Net:\n    def __init_subclass__(cls): ...",
        "def __getattr__(name): ...",
        "this is no Python at all",
    ],
)
def test_code_that_may_change_or_observe_a_library_is_not_plain(is_plain, source):
    assert not is_plain(IMPORTS + source)


@pytest.mark.parametrize(
    ("source", "line", "expected"),
    [
        ("import library\nlibrary.LIMIT = 2", 1, True),
        ("import library; library.LIMIT = 2; import other", 1, False),
        ("import mine\n@mine.patch\ndef forward(): ...", 2, False),
        ("if __name__ == '__main__':\n    from mine import main\n    main()", 2, True),
        ("if __name__ == '__main__':\n    from mine import main\n    main()", 3, False),
    ],
)
def test_a_running_file_counts_up_to_its_current_line(is_plain, source, line, expected):
    assert is_plain(source, line) == expected
