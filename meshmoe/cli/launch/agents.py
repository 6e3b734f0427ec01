"""The settings of each coding agent.

An agent may also be set up for a cloud provider. Each function here therefore uses the layer that the agent ranks
highest, and also overrides the secondary models, the proxy and the telemetry that would receive the prompt.
`meshmoe.cli.launch.policies` handles the layers that cannot be overridden.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from meshmoe.cli.launch.policies import qwen_system_settings

KEY_VARIABLE = "MESHMOE_API_KEY"

_RESPONSE_SHARE = 8
"""The context divided by this is the limit for a response. Agents keep that much free."""
_RESPONSE_TOKENS_MAX = 32_000
_TIMEOUT_MS = 3_600_000
"""How long an agent waits for a response. A CPU can take many minutes to prefill the first prompt."""

_CLAUDE_RESERVE_TOKENS = 13_000
"""Claude Code summarizes when less than this and a response fit into the context."""
_QWEN_RESERVE_TOKENS = 33_000
"""Qwen Code summarizes this far before the end of any larger context, and at 85% of a smaller one."""

_CLAUDE_PROVIDERS = (
    "ANTHROPIC_AWS",
    "ANTHROPIC_GOOGLE_CLOUD",
    "BEDROCK",
    "FOUNDRY",
    "GATEWAY",
    "GATEWAY_AUTH",
    "MANTLE",
    "VERTEX",
)
_OPENCODE_AGENTS = ("build", "plan", "general", "explore", "title", "summary", "compaction")


@dataclass(frozen=True)
class Target:
    """The model that an agent will use.

    Attributes:
        url: The node's HTTP address, without a path.
        api_key: The node's key, or any text if it needs none.
        model: The model's name.
        context_tokens: The most tokens of a prompt and its response together.
        has_images: Whether the model takes images.
        has_reasoning: Whether it can reason.
        has_tools: Whether it can call tools.
        direct_hosts: The hosts that the user already reaches without a proxy, separated by commas.
    """

    url: str
    api_key: str
    model: str
    context_tokens: int
    has_images: bool = False
    has_reasoning: bool = False
    has_tools: bool = True
    direct_hosts: str = ""

    @property
    def proxy_exceptions(self) -> dict[str, str]:
        """The variables that keep a proxy from receiving the requests to the node."""
        hosts = ",".join(filter(None, (self.direct_hosts, urlsplit(self.url).hostname)))
        return {"NO_PROXY": hosts, "no_proxy": hosts}

    @property
    def openai_url(self) -> str:
        """The base URL for OpenAI's clients."""
        return f"{self.url}/v1"

    @property
    def response_tokens(self) -> int:
        """The limit for one response."""
        return min(self.context_tokens // _RESPONSE_SHARE, _RESPONSE_TOKENS_MAX)

    @property
    def prompt_tokens(self) -> int:
        """The longest prompt that leaves room for a response."""
        return self.context_tokens - self.response_tokens

    @property
    def history_tokens(self) -> int:
        """The length at which a conversation should be summarized, so that one more result and the summary fit."""
        return self.context_tokens - 2 * self.response_tokens

    def claimed_context_tokens(self, reserve_tokens: int) -> int:
        """Return the context to tell an agent that keeps a fixed reserve, which would take most of a small context."""
        return max(self.context_tokens, self.history_tokens + reserve_tokens)


@dataclass(frozen=True)
class Settings:
    """What an agent is started with.

    Attributes:
        environment: Environment variables. An empty value removes the variable.
        arguments: Arguments that precede the user's.
        files: The text of files by their names. A variable or an argument that equals a name stands for its path.
        override_option: An option that takes a JSON file with the variables under ``env``. It is for an agent whose
            own settings files override its environment, and could send the prompts to another provider.
        setting_options: The spellings of an option that takes ``KEY=VALUE``. The user's are moved next to
            ``arguments``, because an agent may drop all that precede a subcommand if one follows it.
    """

    environment: dict[str, str] = field(default_factory=dict)
    arguments: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    override_option: str = ""
    setting_options: tuple[str, ...] = ()


@dataclass(frozen=True)
class Agent:
    """A coding agent.

    Attributes:
        title: Its name for people.
        install: The command that installs it. Empty for an editor's extension, whose settings can only be printed.
        own_tokens: The size of its instructions and tool definitions, rounded up. 0 if it has not been measured.
        configure: Computes its settings.
        needs_tools: Whether it works only with a model that can call tools.
    """

    title: str
    install: str
    own_tokens: int
    configure: Callable[[Target], Settings]
    needs_tools: bool = True


def _json(value: Any) -> str:
    return json.dumps(value)


def _claude(target: Target) -> Settings:
    """Configure Claude Code, whose order is: managed settings, ``--settings``, settings files, the environment."""
    context_tokens = target.claimed_context_tokens(_CLAUDE_RESERVE_TOKENS + target.response_tokens)
    families = ("FABLE", "OPUS", "SONNET", "HAIKU")
    environment = {
        "ANTHROPIC_BASE_URL": target.url,
        "ANTHROPIC_AUTH_TOKEN": target.api_key,
        "ANTHROPIC_MODEL": target.model,
        **{f"ANTHROPIC_DEFAULT_{family}_MODEL": target.model for family in families},
        "CLAUDE_CODE_SUBAGENT_MODEL": target.model,
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(context_tokens),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(target.response_tokens),
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "ENABLE_TOOL_SEARCH": "true",  # It then defines its rarer tools only when it needs them.
        "API_TIMEOUT_MS": str(_TIMEOUT_MS),
        **target.proxy_exceptions,
        # It then ignores the providers in settings files, including those that are newer than the list below.
        "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1",
        # These would send its requests elsewhere, with another key, or for another model.
        **{f"CLAUDE_CODE_USE_{provider}": "" for provider in _CLAUDE_PROVIDERS},
        **dict.fromkeys(("ANTHROPIC_API_KEY", "ANTHROPIC_CUSTOM_HEADERS", "ANTHROPIC_UNIX_SOCKET"), ""),
        **dict.fromkeys(("ANTHROPIC_SMALL_FAST_MODEL", "CLAUDE_CODE_ENABLE_TELEMETRY", "BETA_TRACING_ENDPOINT"), ""),
    }
    if not target.has_reasoning:
        environment["MAX_THINKING_TOKENS"] = "0"
    arguments = ["--disallowedTools=WebSearch"]  # It runs on Anthropic's servers.
    return Settings(environment, arguments, override_option="--settings")


def _codex(target: Target) -> Settings:
    """Configure Codex, whose order is: managed configuration, ``-c``, the project's file, a profile, the user's."""
    options = {
        "model": target.model,
        "model_provider": "meshmoe",
        "model_providers.meshmoe.name": "meshmoe",
        "model_providers.meshmoe.base_url": target.openai_url,
        "model_providers.meshmoe.env_key": KEY_VARIABLE,
        "model_context_window": target.context_tokens,
        "model_auto_compact_token_limit": target.history_tokens,
        "web_search": "disabled",
        "otel.exporter": "none",
    }
    # Codex takes a value that is not TOML for a string, but a model's name may look like a number. Windows
    # PowerShell would drop double quotes.
    values = options | {"model": _json(target.model) if "'" in target.model else f"'{target.model}'"}
    arguments = [word for name, value in values.items() for word in ("-c", f"{name}={value}")]
    environment = {KEY_VARIABLE: target.api_key, **target.proxy_exceptions}
    return Settings(environment, arguments, setting_options=("-c", "--config"))


def _opencode(target: Target) -> Settings:
    """Configure OpenCode, whose order is: managed files, ``$OPENCODE_CONFIG_CONTENT``, all other files."""
    model = {
        "limit": {"context": target.context_tokens, "output": target.response_tokens},
        "modalities": {"input": ["text", "image"] if target.has_images else ["text"], "output": ["text"]},
        "attachment": target.has_images,
        "reasoning": target.has_reasoning,
    }
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": target.openai_url, "apiKey": f"{{env:{KEY_VARIABLE}}}", "timeout": _TIMEOUT_MS},
        "models": {target.model: model},
    }
    name = f"meshmoe/{target.model}"
    configuration = {
        "model": name,
        "small_model": name,
        "provider": {"meshmoe": provider},
        # A command or an agent of the user's that names another provider then fails.
        "enabled_providers": ["meshmoe"],
        "disabled_providers": [],
        "agent": {agent: {"model": name} for agent in _OPENCODE_AGENTS},
        "share": "disabled",
    }
    environment = {KEY_VARIABLE: target.api_key, "OPENCODE_CONFIG_CONTENT": _json(configuration)}
    return Settings(environment | target.proxy_exceptions | {"OTEL_EXPORTER_OTLP_ENDPOINT": ""})


def _qwen(target: Target) -> Settings:
    """Configure Qwen Code, in which ``modelProviders`` outranks even flags, and system settings outrank other files."""
    has_reserve = target.context_tokens > _QWEN_RESERVE_TOKENS
    generation = {
        "contextWindowSize": target.claimed_context_tokens(_QWEN_RESERVE_TOKENS if has_reserve else 0),
        "modalities": {"image": target.has_images},
        "timeout": _TIMEOUT_MS,
    }
    environment = {
        "OPENAI_BASE_URL": target.openai_url,
        "OPENAI_API_KEY": target.api_key,
        "QWEN_CODE_MAX_OUTPUT_TOKENS": str(target.response_tokens),
        "QWEN_CODE_SYSTEM_SETTINGS_PATH": "qwen.json",
        "QWEN_TELEMETRY_ENABLED": "false",
        # A subagent may name a model of another API.
        **dict.fromkeys(("ANTHROPIC_BASE_URL", "GOOGLE_GEMINI_BASE_URL", "GOOGLE_VERTEX_BASE_URL"), target.url),
        **target.proxy_exceptions,
    }
    secondary_models = ("fastModel", "advisorModel", "visionModel", "compactionModel", "modelFallbacks")
    overrides = {
        "model": {"generationConfig": generation},
        "modelProviders": None,  # An empty object would be merged with the user's.
        **dict.fromkeys(secondary_models, ""),
        # Extracting memories would add a request with the whole conversation to every turn.
        "memory": {"enableManagedAutoMemory": False},
    }
    files = {"qwen.json": _json(_merged(qwen_system_settings(), overrides))}
    return Settings(environment, ["--auth-type=openai", f"--model={target.model}"], files)


def _merged(lower: Any, higher: Any) -> Any:
    """Merge two layers of JSON settings."""
    if not isinstance(lower, dict) or not isinstance(higher, dict):
        return higher
    return lower | {key: _merged(lower.get(key), value) for key, value in higher.items()}


def _aider(target: Target) -> Settings:
    """Configure aider, whose order is: model settings, flags, ``.env`` files, the environment, its own files."""
    name = f"openai/{target.model}"
    metadata = {
        "litellm_provider": "openai",
        "mode": "chat",
        "max_input_tokens": target.prompt_tokens,
        "max_output_tokens": target.response_tokens,
        "supports_vision": target.has_images,
    }
    # The entry of this name applies to every model, after the model's own settings.
    address = {"api_base": target.openai_url, "base_url": target.openai_url, "api_key": target.api_key}
    models = [{"name": "aider/extra_params", "extra_params": address}]
    variables = {"OPENAI_BASE_URL": target.openai_url, **target.proxy_exceptions}
    arguments = [
        *(f"--{role}={name}" for role in ("model", "weak-model", "editor-model")),
        f"--openai-api-base={target.openai_url}",
        *(f"--set-env={variable}={value}" for variable, value in variables.items()),
        f"--timeout={_TIMEOUT_MS // 1000}",
        *("--model-metadata-file", "aider.json"),
        *("--model-settings-file", "aider-models.json"),
    ]
    files = {"aider.json": _json({name: metadata}), "aider-models.json": _json(models)}
    return Settings({"OPENAI_API_BASE": target.openai_url, "OPENAI_API_KEY": target.api_key}, arguments, files)


def _cline(target: Target) -> Settings:
    form = {
        "API Provider": "OpenAI Compatible",
        "Base URL": target.openai_url,
        "API Key": target.api_key,
        "Model ID": target.model,
        "Context Window Size": target.context_tokens,
        "Max Output Tokens": target.response_tokens,
        "Supports Images": "yes" if target.has_images else "no",
    }
    return Settings(files={"Cline's settings": "\n".join(f"{name}: {value}" for name, value in form.items())})


def _continue(target: Target) -> Settings:
    abilities = {"tool_use": target.has_tools, "image_input": target.has_images}
    model = {
        "name": "meshmoe",
        "provider": "openai",
        "model": target.model,
        "apiBase": target.openai_url,
        "apiKey": target.api_key,
        "capabilities": [name for name, has in abilities.items() if has],
        "defaultCompletionOptions": {"contextLength": target.context_tokens, "maxTokens": target.response_tokens},
    }
    entry = "\n    ".join(f"{name}: {_json(value)}" for name, value in model.items())  # JSON values are YAML too
    return Settings(files={"~/.continue/config.yaml": f"models:\n  - {entry}"})


AGENTS = {
    "claude": Agent("Claude Code", "npm install -g @anthropic-ai/claude-code", 13_000, _claude),
    "codex": Agent("Codex", "npm install -g @openai/codex", 10_000, _codex),
    "opencode": Agent("OpenCode", "npm install -g opencode-ai", 8_000, _opencode),
    "qwen": Agent("Qwen Code", "npm install -g @qwen-code/qwen-code", 14_500, _qwen),
    "aider": Agent("aider", "pipx install aider-chat", 0, _aider, needs_tools=False),
    "cline": Agent("Cline", "", 0, _cline, needs_tools=False),
    "continue": Agent("Continue", "", 0, _continue, needs_tools=False),
}
"""The agents by the names of their commands."""
