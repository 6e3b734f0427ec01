"""Printed commands and batch files pass every argument unchanged."""

import json
import shutil
import subprocess
import sys

import pytest

from meshmoe.cli.launch.agents import Settings
from meshmoe.cli.launch.shells import command_line, posix_commands, powershell_commands
from meshmoe.core.errors import ConfigError

WORDS = ["-c", "a.b='1'", "--", "--x.y=z", "1e3", "two words", 'a "b" & %PATH% $HOME', "it\u2019s", "a\nb", "@x,y"]
SETTINGS = Settings({"KEPT": "it's $5", "REMOVED": ""}, files={"a.json": json.dumps("a\\n'")})
REPORTER = "import json, os, sys; print(json.dumps([sys.argv[1:], os.environ['KEPT'], os.getenv('REMOVED')]))"

NPM_SCRIPT = r"""IF EXIST "%dp0%\node.exe" (SET "_prog=%dp0%\node.exe") ELSE (SET "_prog=node")
endLocal & goto #_undefined_# 2>NUL || title %COMSPEC% & "%_prog%" --no-warnings "%dp0%\node_modules\a\cli.js" %*"""
NPM_PROGRAM = r'"%dp0%\node_modules\a\a.exe"   %*'
PNPM_SCRIPT = r'@IF EXIST "%~dp0\node.exe" ("%~dp0\node.exe"  "%~dp0\node_modules\a\cli.js" %*)'


def test_a_posix_shell_gets_the_values_as_they_are(tmp_path):
    script = "\n".join(posix_commands(SETTINGS, [sys.executable, "-c", REPORTER, *WORDS]))
    output = subprocess.check_output([shutil.which("sh"), "-c", script], cwd=tmp_path, env={"REMOVED": "1"})
    assert json.loads(output) == [WORDS, "it's $5", None]
    assert (tmp_path / "a.json").read_text() == SETTINGS.files["a.json"]


def test_powershell_gets_literal_strings():
    assert powershell_commands(SETTINGS, ["codex", *WORDS[:6], "it\u2019s"]) == [
        """Set-Content a.json '"a\\\\n''"' -Encoding ascii""",
        "$env:KEPT = 'it''s $5'",
        "$env:REMOVED = $null",
        "codex -c 'a.b=''1''' '--' '--x.y=z' '1e3' 'two words' 'it\u2019\u2019s'",
    ]


@pytest.mark.parametrize(
    ("text", "start"),
    [
        (NPM_SCRIPT, ["node.exe", "--no-warnings", "node_modules/a/cli.js"]),
        (NPM_PROGRAM, ["node_modules/a/a.exe"]),
        (PNPM_SCRIPT, ["node.exe", "node_modules/a/cli.js"]),
    ],
)
def test_arguments_that_cmd_would_change_go_around_a_shim(text, start, tmp_path):
    (tmp_path / "node_modules/a").mkdir(parents=True)
    for name in ("node.exe", "node_modules/a/cli.js", "node_modules/a/a.exe"):
        (tmp_path / name).touch()
    shim = tmp_path / "agent.CMD"
    shim.write_text(text)
    expected = [word if word.startswith("--") else str(tmp_path / word) for word in start]
    assert command_line(shim, WORDS) == expected + WORDS
    assert command_line(shim, ["two words"]) == [str(shim), "two words"]


def test_an_unknown_batch_file_gets_no_argument_that_cmd_would_change(tmp_path):
    (tmp_path / "agent.bat").write_text("other %*")
    with pytest.raises(ConfigError, match="'&'"):
        command_line(tmp_path / "agent.bat", ["a & b"])
