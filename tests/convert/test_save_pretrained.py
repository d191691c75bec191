"""An export has the tensors that save_pretrained writes, and from_pretrained makes the trained model of it."""

import shutil

import pytest
import torch
from tests.convert.training import save

from zrun.convert import lazy
from zrun.convert.exporting import export_checkpoint
from zrun.core.errors import UsageError
from zrun.state import checkpointer
from zrun.state.components.train_state import TrainState

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]

SIZES = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "tie_word_embeddings": True,
}
ARCHITECTURES = {
    "llama": {},
    "mixtral": {"num_local_experts": 3},
    "qwen3_moe": {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
    "qwen3_5_text": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_key_head_dim": 8,
        "linear_value_head_dim": 8,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
    },
}


def build(architecture="llama"):
    from transformers import AutoConfig, AutoModelForCausalLM

    return AutoModelForCausalLM.from_config(AutoConfig.for_model(architecture, **SIZES, **ARCHITECTURES[architecture]))


def load(folder):
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder)


def pretrained(tmp_path, architecture="llama"):
    build(architecture).save_pretrained(tmp_path / "base")
    return load(tmp_path / "base")


def lora_config(**settings):
    from peft import LoraConfig

    return LoraConfig(**{"task_type": "CAUSAL_LM", "target_modules": "all-linear", "r": 2} | settings)


def with_lora(model, **settings):
    from peft import get_peft_model

    return get_peft_model(model, lora_config(**settings))


def train_and_export(tmp_path, model, **options):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.detach().add_(torch.randn_like(parameter), alpha=0.1)
    return export_checkpoint(save(tmp_path, TrainState(model)), tmp_path / "out", "hf", **options)


def tensors_of(folder):
    from safetensors.torch import load_file

    files = folder.rglob("*.safetensors")
    return {
        str(file.parent.relative_to(folder) / key): value for file in files for key, value in load_file(file).items()
    }


def assert_same_files(tmp_path, model):
    model.save_pretrained(tmp_path / "reference")
    torch.testing.assert_close(tensors_of(tmp_path / "out"), tensors_of(tmp_path / "reference"), rtol=0, atol=0)


def assert_same_output(loaded, model):
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(loaded.eval()(input_ids=tokens).logits, model.eval()(input_ids=tokens).logits)


@pytest.mark.parametrize(
    ("architecture", "is_loaded"), [("qwen3_moe", True), ("mixtral", False), ("qwen3_5_text", True)]
)
def test_a_model_has_the_layout_of_its_files(tmp_path, monkeypatch, architecture, is_loaded):
    monkeypatch.setattr(lazy, "FILE_BYTES", 4000)
    model = pretrained(tmp_path, architecture) if is_loaded else build(architecture)
    assert train_and_export(tmp_path, model).warnings == []
    assert_same_files(tmp_path, model)
    assert_same_output(load(tmp_path / "out"), model)


def test_the_text_part_of_a_multimodal_model_keeps_its_prefix(tmp_path):
    from safetensors.torch import save_file

    base = tmp_path / "base"
    build("qwen3_5_text").save_pretrained(base)
    renamed = {key.replace("model.", "model.language_model."): value.clone() for key, value in tensors_of(base).items()}
    save_file(renamed, base / "model.safetensors", {"format": "pt"})
    model = load(base)

    assert train_and_export(tmp_path, model).warnings == []
    assert tensors_of(tmp_path / "out").keys() == renamed.keys()
    assert_same_files(tmp_path, model)
    assert_same_output(load(tmp_path / "out"), model)


@pytest.mark.parametrize(
    ("architecture", "settings"),
    [
        ("qwen3_5_text", {}),
        ("qwen3_moe", {"target_modules": ["q_proj", "gate_proj", "up_proj", "down_proj"]}),
        ("llama", {"use_dora": True, "modules_to_save": ["lm_head"]}),
        ("llama", {"target_modules": ["embed_tokens", "q_proj"], "task_type": None}),
        ("llama", {"init_lora_weights": "pissa"}),
        ("llama", {"trainable_token_indices": [1, 2]}),
    ],
)
def test_lora_is_exported_as_an_adapter(tmp_path, architecture, settings):
    from peft import AutoPeftModel, AutoPeftModelForCausalLM

    model = with_lora(pretrained(tmp_path, architecture), **settings)
    assert train_and_export(tmp_path, model).warnings == []
    assert_same_files(tmp_path, model)
    reader = AutoPeftModel if "task_type" in settings else AutoPeftModelForCausalLM
    assert_same_output(reader.from_pretrained(tmp_path / "out"), model)


def test_an_adapter_that_transformers_has_added_loads_from_any_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    build().save_pretrained("base")
    model = load("base")
    model.add_adapter(lora_config())
    assert train_and_export(tmp_path, model).warnings == []
    assert_same_files(tmp_path, model)

    monkeypatch.chdir(tmp_path / "out")
    assert_same_output(load(tmp_path / "out"), model)


def test_several_adapters_on_resized_embeddings(tmp_path):
    base = pretrained(tmp_path)
    base.resize_token_embeddings(40, mean_resizing=False)
    model = with_lora(base)
    model.add_adapter("second", lora_config(target_modules=["q_proj"]))
    assert "second/adapter_config.json" in train_and_export(tmp_path, model).files
    assert_same_output(load(tmp_path / "out"), model)


def test_prompt_tuning(tmp_path):
    from peft import PromptTuningConfig, get_peft_model

    model = get_peft_model(pretrained(tmp_path), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    train_and_export(tmp_path, model)
    assert_same_files(tmp_path, model)


@pytest.mark.parametrize("reason", ["did not load it", "also trains", "does not exist"])
def test_a_base_model_that_no_files_hold_is_included(tmp_path, reason):
    base = pretrained(tmp_path)
    if reason == "did not load it":
        base = type(base)(base.config)
    model = with_lora(base, init_lora_weights="pissa")
    if reason == "also trains":
        base.model.norm.requires_grad_()
    if reason == "does not exist":
        shutil.rmtree(tmp_path / "base")

    (warning,) = train_and_export(tmp_path, model).warnings
    assert reason in warning
    assert_same_output(load(tmp_path / "out"), model)


def test_merged_adapters_leave_a_whole_model(tmp_path):
    model = with_lora(pretrained(tmp_path), init_lora_weights=False).merge_and_unload()
    assert "model.safetensors" in train_and_export(tmp_path, model).files
    assert_same_output(load(tmp_path / "out"), model)


@pytest.mark.parametrize("has_lora", [False, True])
def test_the_trained_model_inside_a_module_is_exported(tmp_path, has_lora):
    student = with_lora(pretrained(tmp_path)) if has_lora else build()
    module = torch.nn.ModuleDict({"teacher": build().requires_grad_(False), "student": student})
    (warning,) = train_and_export(tmp_path, module).warnings
    assert warning.startswith("exported only model/student, without teacher.")
    assert_same_files(tmp_path, student)
    assert_same_output(load(tmp_path / "out"), student)


def test_the_user_chooses_among_trained_models(tmp_path):
    module = torch.nn.ModuleDict({"actor": build(), "critic": build()})
    path = save(tmp_path, TrainState(module))
    with pytest.raises(UsageError, match="contains 2") as refusal:
        export_checkpoint(path, tmp_path / "out", "hf")
    assert "model/actor, model/critic" in refusal.value.hint
    with pytest.raises(UsageError, match="no weights below 'judge'"):
        export_checkpoint(path, tmp_path / "out", "hf", component="model/judge")

    export_checkpoint(path, tmp_path / "out", "hf", component="model/critic")
    assert_same_output(load(tmp_path / "out"), module.critic)


def test_an_inner_model_that_the_checkpoint_does_not_describe_is_exported_with_its_config(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpointer, "describe_models", lambda _: {})
    module = torch.nn.ModuleDict({"net": pretrained(tmp_path)})
    train_and_export(tmp_path, module, component="model/net", config=str(tmp_path / "base"))
    assert_same_output(load(tmp_path / "out"), module.net)
