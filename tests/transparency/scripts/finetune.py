"""A stock Trainer script that fine-tunes distilgpt2."""

from pydoc_data.topics import topics

from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

tokens = AutoTokenizer.from_pretrained("distilbert/distilgpt2")(topics["assignment"][:2000])["input_ids"]
samples = [{"input_ids": tokens[at : at + 16], "labels": tokens[at : at + 16]} for at in range(0, 128, 16)]
arguments = TrainingArguments(
    "model", max_steps=4, per_device_train_batch_size=1, logging_steps=1, save_strategy="no", use_cpu=True, report_to=[]
)
trainer = Trainer(AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2"), arguments, train_dataset=samples)
trainer.train()
trainer.save_model()
