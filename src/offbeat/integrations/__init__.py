"""Use offbeat methods in training frameworks. Each module needs an optional extra.

offbeat.integrations.transformers    OffbeatTrainer     pip install 'offbeat[hf]'
offbeat.integrations.accelerate      distribute         pip install 'offbeat[accelerate]'
offbeat.integrations.lightning       OffbeatStrategy    pip install 'offbeat[lightning]'

Start with `accelerate.py`.
"""
