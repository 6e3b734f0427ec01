"""Each setting of a request comes from the first place that has it, whatever the other settings are."""

import json
from types import SimpleNamespace

import msgspec
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.chat.defaults import Modelfile, RequestDefaults
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.formats.modelfile import modelfile_in, ollamas_parameters, with_modelfile
from meshmoe.chat.settings import resolve_settings
from tests.api.chatting import CHATML, chat_tokenizer

VALUES = {
    "temperature": st.sampled_from([0.0, 0.25, 1.0, 2.0]),
    "top_k": st.integers(0, 50),
    "top_p": st.sampled_from([0.5, 0.75, 1.0]),
    "min_p": st.sampled_from([0.0, 0.25]),
    "repetition_penalty": st.sampled_from([1.0, 1.5, 1.8]),
    "presence_penalty": st.sampled_from([0.0, 1.5]),
    "frequency_penalty": st.sampled_from([0.0, 0.5]),
    "max_tokens": st.sampled_from([-1, 5, 9]),
    "seed": st.integers(-1, 3),
}
SOME = st.fixed_dictionaries({}, optional=VALUES)
OLLAMAS = {"temperature": 0.8, "top_k": 40, "top_p": 0.9, "max_tokens": -1}


def model_with(sampling=(), **layers):
    return SimpleNamespace(
        tokenizer=with_modelfile(Modelfile("m", **layers), chat_tokenizer()), sampling=dict(sampling)
    )


@given(asked=SOME, node=SOME, modelfile=SOME, files=SOME, is_ollamas=st.booleans())
@example(asked={"temperature": 0}, node={}, modelfile={"repetition_penalty": 1.8}, files={}, is_ollamas=True)
@example(asked={"temperature": 0}, node={}, modelfile={}, files={"repetition_penalty": 1.5}, is_ollamas=False)
def test_the_first_place_that_has_a_parameter_decides(asked, node, modelfile, files, is_ollamas):
    model = model_with(files, parameters=json.dumps(ollamas_parameters(modelfile)), is_ollamas=is_ollamas)
    api = {"max_tokens": 16}
    settings = resolve_settings(msgspec.convert(asked, GenerationFields), RequestDefaults(sampling=node), model, api)
    places = [asked, node, modelfile, files, OLLAMAS if is_ollamas else {}, api]
    for name in VALUES:
        assert settings.sampling.get(name) == next((place[name] for place in places if name in place), None), name


def test_a_requests_stop_strings_replace_the_modelfiles_but_not_those_of_the_chat_format():
    stops = json.dumps({"stop": ["Observation:", "<|im_end|>"]})
    model = model_with(parameters=stops)
    assert model.tokenizer.chat_template == CHATML
    for asked, expected in ((None, "Observation:"), ([], "Observation:"), ("END", "END")):
        assert resolve_settings(GenerationFields(stop=asked), RequestDefaults(), model).stops == (
            expected,
            "<|im_end|>",
        )


def test_a_modelfile_replaces_another_whole_and_leaves_the_original_tokenizer_alone():
    base = with_modelfile(Modelfile("base", template="{{ .Prompt }}", system="Be brief."), chat_tokenizer())
    assert with_modelfile(Modelfile("other"), base).chat_template == CHATML
    assert modelfile_in(base).system == "Be brief."
    assert modelfile_in(chat_tokenizer()) is None


def test_a_modelfile_is_stored_as_in_the_digests_of_pulled_models():
    assert model_with(system="S").tokenizer.init_kwargs["ollama_modelfile"] == ["m", "", "", "", "S", "", ""]
