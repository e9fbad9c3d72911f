"""Fine-tune a language model on a text file with LoRA and DiLoCo.

torchrun --nproc-per-node 2 examples/lora_diloco.py --text input.txt --out adapter

During training, ranks exchange only the adapter, once every --local-steps steps. Requires offbeat's
`examples` extra; the model is downloaded from the Hugging Face Hub.
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainingArguments, set_seed

from offbeat.integrations.transformers import OffbeatTrainer
from offbeat.methods import DiLoCo


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--text", type=Path, required=True, help="UTF-8 text file")
    parser.add_argument("--out", default="adapter", help="output and checkpoint directory")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--local-steps", type=int, default=20)
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    parser.add_argument("--resume", action="store_true", help="resume from the latest checkpoint")
    options = parser.parse_args()
    try:
        text = options.text.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        parser.error(f"cannot read {options.text}: {error}")

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    rows = [row for row in tokens.split(options.length) if len(row) == options.length]
    if len(rows) < 10:
        parser.error(f"{options.text} has {len(tokens)} tokens; {10 * options.length} are needed")
    data = [{"input_ids": row, "labels": row} for row in rows]
    held_out = min(len(data) // 10, 32)

    set_seed(0)
    model = AutoModelForCausalLM.from_pretrained(options.model)
    transposed = model.config.model_type == "gpt2"
    model = get_peft_model(
        model, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, fan_in_fan_out=transposed)
    )
    arguments = TrainingArguments(
        options.out,
        max_steps=options.steps,
        learning_rate=1e-3,
        per_device_train_batch_size=4,
        logging_steps=options.local_steps,  # logging synchronizes the ranks
        save_steps=5 * options.local_steps,
        save_total_limit=2,
        use_cpu=not torch.cuda.is_available(),
    )
    trainer = OffbeatTrainer(
        model,
        arguments,
        train_dataset=data[:-held_out],
        eval_dataset=data[-held_out:],
        method=DiLoCo(local_steps=options.local_steps, outer_lr=1.0, outer_momentum=0.7),
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train(resume_from_checkpoint=options.resume)
    after = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"{arguments.world_size} ranks, held-out loss {before:.3f} -> {after:.3f}")


if __name__ == "__main__":
    main()
