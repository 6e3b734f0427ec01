"""Models whose GGUF files have no chat template, as many of Ollama's."""

import json
from hashlib import sha256
from pathlib import Path

import pytest

from meshmoe.api.prompt.request_body import decode_body
from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage, FunctionTool, Tool
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats import format_of, own_template
from meshmoe.chat.formats.modelfile import apply_template, is_base_model, messages_of, sampling_of, stops_of
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.lab.models.tiny import byte_tokenizer
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.ollama import read_modelfile
from meshmoe.model.tokenizer import load_tokenizer
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.model.ollama import library_templates as go
from tests.model.ollama.templates import GEMMA_3, SYNTAX

FIXTURES = Path(__file__).parents[1] / "model" / "gguf_fixtures"
CHAT = [("system", "S"), ("user", "a"), ("assistant", "b"), ("user", "c")]
GEMMA = ["<start_of_turn>", "<end_of_turn>"]
GEMMA_PROMPT = (
    "<start_of_turn>user\nS\n\na<end_of_turn>\n<start_of_turn>model\nb<end_of_turn>\n"
    "<start_of_turn>user\nc<end_of_turn>\n<start_of_turn>model\n"
)


def prompt_of(tokenizer, chat=CHAT, **fields):
    text = render_chat(tokenizer, ChatBody(messages=[ChatMessage(*message) for message in chat], **fields)).text
    return text.removeprefix(tokenizer.bos_token or "")


def tokenizer_with(tokens):
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": tokens})
    name = format_of(tokenizer)
    tokenizer.chat_template = name and own_template(name, tokenizer, {})
    return tokenizer


def test_a_gguf_file_without_a_template_gets_that_of_its_vocabulary(tmp_path):
    metadata, tensors = read_gguf(FIXTURES / "llama-Q8_0.gguf")
    metadata.pop("tokenizer.chat_template", None)
    metadata["tokenizer.ggml.tokens"][-2:] = GEMMA
    metadata["tokenizer.ggml.token_type"][-2:] = [3, 3]
    source = Checkpoint.open(rewrite_gguf(tmp_path / "a.gguf", metadata, tensors))
    assert prompt_of(load_tokenizer(source.directory)) == GEMMA_PROMPT


def test_a_transcript_for_a_model_with_chat_tokens_comes_with_one_warning(caplog):
    for tokens in ([], ["<|START_OF_TURN_TOKEN|>", "<|USER_TOKEN|>"]):
        tokenizer = tokenizer_with(tokens)
        assert prompt_of(tokenizer) == prompt_of(tokenizer) == "S\n\nUser: a\nAssistant: b\nUser: c\nAssistant:"
        assert caplog.text.count("<|USER_TOKEN|> but no chat template") == bool(tokens)


@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ("[I] {{ if .System }}<{{ .System }}> {{ end }}{{ .Prompt }} [/I]", "[I] <S> a [/I]b[I] c [/I]"),
        ("{{ .System }}\n {{- if .Prompt }}Q: {{ .Prompt }}{{ end -}}\n A: {{ .Response }}.", "SQ: aA: b.Q: cA: "),
        ('{% " {{ .Prompt }}{{ if .Response }}{{ .Response }}{{ else }}?{{ end }}', '{% " S\n\nab{% " c'),
        (SYNTAX, 'S\r\n{{"}}\u3000a\u00a0.Response:b\r\n{{"}}\u3000c\u00a0.Response:'),
        ("{{ html .Prompt }}<start_of_turn>", GEMMA_PROMPT),
        ("{{ range .Messages }}{{ .Unknown }}<end_of_turn>{{ end }}", GEMMA_PROMPT),
        (
            '{{ range .Messages }}{{ with eq .Role "user" }}{{ . }}{{ else }}{{ .Content }}{{ end }}{{ end }}',
            "Struebtrue",
        ),
        ("{{ .Prompt }}", "S\n\nUser: a\nAssistant: b\nUser: c\nAssistant:"),
    ],
)
def test_the_modelfiles_template_decides(template, prompt):
    tokenizer = tokenizer_with(GEMMA)
    apply_template(Modelfile("m:1", template=template), tokenizer)
    assert prompt_of(tokenizer) == prompt


def following(template):
    tokenizer = tokenizer_with(GEMMA)
    apply_template(Modelfile("m:1", template=template), tokenizer)
    return tokenizer


def test_ollamas_gemma_3_has_its_system_prompt_in_a_turn_of_its_own():
    user = "<start_of_turn>user\n{}<end_of_turn>\n".format
    model = "<start_of_turn>model\n"
    tokenizer = following(GEMMA_3)
    chat = [("system", "S"), ("user", " a"), ("user", "b\n")]
    asked = user("S") + user(" a\n\nb\n")
    assert prompt_of(tokenizer, chat) == asked + model
    assert prompt_of(tokenizer, chat, add_generation_prompt=False) == asked
    assert prompt_of(tokenizer, [*chat, ("assistant", "c")], continue_final_message=True) == f"{asked}{model}c"


def test_the_generation_prompt_of_a_translated_template_is_known():
    tokenizer = following("{{ range .Messages }}{{ .Content }};{{ end }}<think>")
    assert render_chat(tokenizer, ChatBody(messages=[ChatMessage("user", "a")])).opening == "<think>"


@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ("Q:{{ .Prompt }} A:", "Q:a A:Q:r\n\ns A:"),
        ('{{ range .Messages }}{{ if eq .Role "user" }}Q:{{ .Content }} {{ end }}{{ end }}A:', "Q:a Q:r\n\ns A:"),
        ("{{ range .Messages }}{{ .Role }}:{{ .Content }} {{ end }}A:", "user:a assistant: tool:r tool:s A:"),
    ],
)
def test_a_template_without_tools_loses_neither_their_results_nor_the_question(template, prompt):
    calls = [CalledTool(CalledFunction("f", "{}"))] * 2
    assert (
        prompt_of(following(template), [("user", "a"), ("assistant", "", calls), ("tool", "r"), ("tool", "s")])
        == prompt
    )


def test_our_template_gets_the_messages_as_the_go_template_that_it_replaces_would():
    tokenizer = following("{{ .System }}{{ html .Tools }}<start_of_turn>")
    chat = [("user", "a"), ("user", "b"), ("assistant", "c"), ("system", "S"), ("user", "d")]
    assert prompt_of(tokenizer, chat) == prompt_of(
        tokenizer_with(GEMMA), [("system", "S"), ("user", "a\n\nb"), ("assistant", "c"), ("user", "d")]
    )


@pytest.mark.parametrize(
    ("tokens", "layers"),
    [
        ([], {"renderer": "new", "template": "{{ .Prompt }}"}),
        (GEMMA, {"template": "{{ range .Messages }}### {{ .Unknown }}{{ end }}"}),
        ([], {"template": "{{ range .Messages }}{{ $unknown }}{{ end }}"}),
        ([], {"template": "{{ range .Messages }}{{ (.Content }}{{ end }}"}),
        ([], {"template": "{{ range .Messages }}{{ .Content.__class__ }}{{ end }}"}),
        ([], {"template": "{{ .Prompt }}{{ end }}"}),
        ([], {"template": "{{ " + "(" * 5000 + " }}"}),
        ([], {"template": "{{ if .System }}"}),
        ([], {"template": '{{ .Prompt }}{{ " }}'}),
    ],
)
def test_a_format_that_cannot_be_written_is_refused(tokens, layers):
    tokenizer = tokenizer_with(tokens)
    apply_template(Modelfile("m:1", **layers), tokenizer)
    with pytest.raises(RequestError, match=r"Ollama formats the chats of m:1 .* `meshmoe pull"):
        prompt_of(tokenizer)


def test_a_go_template_writes_tools_as_json_and_knows_the_date():
    template = "{{ yesterdayDate }} {{ range .Tools }}{{ . }} {{ .Function }}{{ end }}{{ range .Messages }}{{ end }}"
    parameters = {"properties": {"b": {"description": "<", "type": ["string"]}, "a": True}, "type": "object"}
    request = {"messages": [{"role": "user", "content": "a"}], "meshmoe": {"date": "2026-03-01"}}
    request["tools"] = [{"type": "function", "function": {"name": "f", "parameters": parameters}}]
    function = '{"name":"f","description":"","parameters":{"type":"object","properties":{"a":{},"b":{"type":"string",'
    function += '"description":"\\u003c"}}}}'
    text = render_chat(following(template), decode_body(json.dumps(request).encode(), ChatBody)).text
    assert text.endswith(f'2026-02-28 {{"type":"function","function":{function}}} {function}')


def with_both(files_template, **layers):
    tokenizer = tokenizer_with(["<｜User｜>", "<｜Assistant｜>"])
    tokenizer.chat_template = files_template
    apply_template(Modelfile("m:1", **layers), tokenizer)
    return tokenizer


@pytest.mark.parametrize(
    ("in_file", "layers", "without_tools", "with_tools"),
    [
        ("", {"template": go.QWEN_2}, "Ollama", "Ollama"),
        ("tools", {"template": go.QWEN_2}, "Ollama", "Ollama"),
        ("tools enable_thinking", {"template": go.QWEN_2}, "file", "file"),
        ("tools enable_thinking", {"template": go.QWEN_3}, "Ollama", "Ollama"),
        ("tools </think>", {"template": go.DEEPSEEK_R1}, "Ollama", "file"),
        ("tool_calls <｜tool▁calls▁begin｜> </think>", {"template": go.DEEPSEEK_R1}, "Ollama", "Ollama"),
        ("tools", {"template": "{{ html .Prompt }}"}, "file", "file"),
        ("tools", {"template": go.BASE_CODER}, "file", "file"),
        ("tools enable_thinking", {"renderer": "qwen3.5"}, "Ollama", "Ollama"),
        ("tools", {"renderer": "new"}, "file", "file"),
    ],
)
def test_ollamas_format_wins_unless_the_files_template_can_do_more(in_file, layers, without_tools, with_tools):
    tokenizer = with_both(f"{{# {in_file} #}}FILE {{{{ messages }}}}", **layers)
    for wanted, tools in ((without_tools, None), (with_tools, [Tool(FunctionTool("probe"))])):
        prompt = prompt_of(tokenizer, tools=tools)
        assert prompt.startswith("FILE") == (wanted == "file")
        assert wanted == "file" or ("probe" in prompt) == bool(tools)


def test_deepseek_r1_skips_its_reasoning_on_request_and_forgets_the_old():
    tokenizer = with_both("{{ messages }}</think>", template=go.DEEPSEEK_R1)
    chat = [("user", "a"), ("assistant", "<think>\nHm.\n</think>\n\nb"), ("user", "c")]
    prompt = "<｜User｜>a<｜Assistant｜>b<｜end▁of▁sentence｜><｜User｜>c<｜Assistant｜>"
    assert prompt_of(tokenizer, chat) == prompt
    assert prompt_of(tokenizer, chat, reasoning_effort="none") == f"{prompt}<think>\n\n</think>\n\n"


def test_qwen38_keeps_its_reasoning_and_is_told_the_effort():
    tokenizer = with_both(None, renderer="qwen3.8")
    chat = [("system", "S"), ("user", "a"), ("assistant", "b"), ("user", "c")]
    assert prompt_of(tokenizer, chat).startswith("<|im_start|>system\nS<|im_end|>")
    assert "assistant\n<think>\n\n</think>\n\nb" in prompt_of(tokenizer, chat)
    for effort, level in (("low", "low"), ("high", "xhigh")):
        assert f"system\nReasoning effort is set to {level}." in prompt_of(tokenizer, chat, reasoning_effort=effort)
    assert "effort" not in prompt_of(tokenizer, chat, reasoning_effort="medium")


@pytest.mark.parametrize("inherited", [None, "{{ messages }}{{ tools }}"])
def test_a_template_that_writes_only_the_prompt_makes_a_base_model(inherited):
    templates = {go.BASE_CODER: True, "{{- .Prompt }}": True, go.CODER: False, "Q: {{ .Prompt }}": False}
    assert {template: is_base_model(with_both(inherited, template=template)) for template in templates} == templates


@pytest.mark.parametrize(
    ("layers", "call"),
    [
        ({"template": go.LLAMA_3}, '{"name": "NAME", "parameters": '),
        ({"template": go.QWEN_3}, '<tool_call>\n{"name": "NAME", "arguments": '),
        ({"template": go.MISTRAL}, '{"name": "NAME", "arguments": '),
        ({"template": go.MINISTRAL}, "[TOOL_CALLS]NAME[ARGS]"),
        ({"template": go.HARMONY}, "<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>"),
        ({"renderer": "qwen3.5"}, "<tool_call>\n<function=NAME>\n"),
        ({"renderer": "qwen3-coder"}, "<tool_call>\n<function=NAME>\n"),
        ({"renderer": "qwen3-vl-instruct"}, '<tool_call>\n{"name": "NAME", "arguments": '),
        ({"renderer": "glm-4.7"}, "<tool_call>NAME"),
        ({"renderer": "lfm2"}, "NAME("),
    ],
)
def test_the_syntax_of_calls_is_recognized_in_a_translated_template(layers, call):
    assert tool_format_of(with_both(None, **layers)).call[0] == call


def test_only_the_control_tokens_of_an_unused_template_are_no_stop_strings():
    tokenizer = tokenizer_with(GEMMA)
    stops = ("USER:", "<end_of_turn>", "Observation:", "\n")
    template = "USER: {{ .Prompt }}<end_of_turn>\n"
    modelfile = Modelfile("m:1", template=template, parameters=json.dumps({"stop": [*stops, ""]}))
    assert stops_of(modelfile, tokenizer) == stops
    assert stops_of(modelfile, tokenizer, only_of_format=True) == stops[:2]
    with pytest.raises(CheckpointError, match="stop"):
        stops_of(Modelfile("m:1", parameters='{"stop": [1]}'), tokenizer)
    tokenizer.chat_template = "{{ messages[0].content }}"
    assert stops_of(modelfile, tokenizer) == ("USER:", "Observation:", "\n")
    assert stops_of(modelfile._replace(template=""), tokenizer) == stops


def test_the_layers_of_a_manifest_are_read_and_damage_is_named(tmp_path):
    def layer(kind, text):
        digest = sha256(text.encode()).hexdigest()
        (tmp_path / "blobs" / f"sha256-{digest}").write_bytes(text.encode())
        return {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"}

    (tmp_path / "blobs").mkdir()
    manifest = tmp_path / "manifests/registry.ollama.ai/library/m/1"
    manifest.parent.mkdir(parents=True)
    layers = [layer("system", "Be\r\nbrief."), layer("params", '{"stop": ["a"], "top_k": 64, "repeat_penalty": 1.1}')]
    layers.append(layer("messages", '[{"role": "user", "content": "Hi"}]'))
    manifest.write_text(json.dumps({"layers": layers, "config": layer("json", '{"renderer": "gemma4"}')}))
    modelfile = read_modelfile("m:1", tmp_path / "blobs/weights")
    assert (modelfile.system, modelfile.renderer) == ("Be\r\nbrief.", "gemma4")
    assert sampling_of(modelfile) == {"top_k": 64, "repetition_penalty": 1.1, "repeat_last_n": 64}
    assert sampling_of(Modelfile("m:1", parameters='{"num_predict": -2, "seed": 0}')) == {"seed": 0, "max_tokens": -1}
    for penalty in ("presence_penalty", "frequency_penalty"):
        assert sampling_of(Modelfile("m:1", parameters=json.dumps({penalty: 1.5})))["repeat_last_n"] == 64
    assert messages_of(modelfile) == (("user", "Hi"),)
    with pytest.raises(CheckpointError, match="invalid messages"):
        messages_of(Modelfile("m:1", messages='[{"role": "narrator"}]'))
    with pytest.raises(CheckpointError, match="top_p"):
        sampling_of(Modelfile("m:1", parameters='{"top_p": 2}'))
    (tmp_path / "blobs" / layers[0]["digest"].replace(":", "-")).unlink()
    with pytest.raises(CheckpointError, match="ollama pull m:1"):
        read_modelfile("m:1", tmp_path / "blobs/weights")


ABLE = "{# tools <tool_call> enable_thinking #}FILE {{ messages }}"


@pytest.mark.parametrize("tools", [None, [Tool(FunctionTool("probe"))]])
@pytest.mark.parametrize(
    ("layers", "kept"),
    [
        ({"template": "Translate to French: {{ .Prompt }}"}, "Translate to French"),
        ({"template": "{{ if .System }}[Obey this] {{ .System }}{{ end }}{{ .Prompt }}"}, "[Obey this]"),
        ({"template": "{{ .System }}{{ .Prompt }}<｜Assistant｜>", "is_template_chosen": True}, "<｜Assistant｜>"),
    ],
)
def test_the_files_template_replaces_neither_instructions_nor_a_chosen_template(layers, kept, tools):
    assert kept in prompt_of(with_both(ABLE, **layers), tools=tools)


@pytest.mark.parametrize(
    "template", ["Answer in French. {{ html .Prompt }}", '{{ println "Answer in French." .Prompt }}']
)
def test_instructions_that_cannot_be_translated_are_refused(template):
    for tokenizer in (with_both(ABLE, template=template), following(f"<start_of_turn>{template}")):
        with pytest.raises(RequestError, match="cannot translate"):
            prompt_of(tokenizer)
