r"""The GPT of gpt_ddp.py, trained between sites that can fail and rejoin.

Without a launcher it trains alone. The steps below train it at three sites behind NAT, with
100 Mbit/s links, a 100 ms round trip and encrypted traffic. They use elastic training, which is
experimental. Every site needs Linux, a checkout of offbeat and the same text file, input.txt.

1. Ask for a method. The latency is one way, so it is half the round trip.

    offbeat plan --parameters 110k --step_seconds 0.02 --machines 3 --min_workers 2 \
        --cluster.bandwidth 100Mbit/s --cluster.latency 50ms --map false --out runs/sites

The plan recommends the tuned StreamingDiLoCo that this script uses, and prints step 4's command.

2. Create a `keys` folder for each site, with the commands under "Encrypt the traffic" in
docs/how-to/multiple-machines.md.

3. In each site's router or firewall, forward TCP port 29600 to the machine. At site 0, also forward
port 29500 and start the store. It records which workers are in the job, and must stay up.

    offbeat store 0.0.0.0:29500 --secret keys/secret --tls keys

4. At each site, set NODE_RANK to 0, 1 or 2, and PUBLIC to the site's public address. Set STORE to
site 0's public address followed by :29500, or at site 0 itself to 127.0.0.1:29500. Then run:

    export OFFBEAT_SECRET="$(cat keys/secret)" OFFBEAT_TLS=keys
    export OFFBEAT_PORT=29600 OFFBEAT_ADVERTISE="$PUBLIC"
    OFFBEAT_STORE="$STORE" OFFBEAT_WORKER="$NODE_RANK" OFFBEAT_WORKERS=3 \
        torchrun --standalone --nproc-per-node 1 --max-restarts 100 \
        examples/gpt_sites.py --text input.txt

If a site reports that it "cannot reach" an address, check that address and its port forwarding. If
it reports "handshake refused", its secret differs. Stop that site and copy the secret again,
because torchrun would keep restarting it.

5. Kill the job at site 2. The other sites report that rank 2 was removed, and continue. Repeat
step 4 there. After the next synchronization, the site gets the model and the optimizer state from
a peer. At the end, all three sites print the same held-out loss and save the same model.pt.
"""

import argparse
import contextlib
from pathlib import Path

import torch
from gpt_ddp import GPT, sample

import offbeat
from offbeat.compression import E3M0

parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
parser.add_argument("--text", type=Path, required=True, help="such as Tiny Shakespeare")
parser.add_argument("--steps", type=int, default=5000)
parser.add_argument("--length", type=int, default=32)
parser.add_argument("--width", type=int, default=64)
parser.add_argument("--layers", type=int, default=2)
args = parser.parse_args()

characters = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
alphabet, data = characters.unique(return_inverse=True)
train, held_out = data.tensor_split([len(data) * 9 // 10])

torch.manual_seed(0)
model = GPT(len(alphabet), args.length, args.width, args.layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95))

# The method that `offbeat plan` printed.
method = offbeat.methods.StreamingDiLoCo(
    min_workers=2,
    compressor=E3M0(),
    reduce_scatter=True,
    local_steps=100,
    fragments=1,
    overlap=5,
    mixing=0.0,
    outer_lr=0.8,
    outer_momentum=0.8,
    outer_warmup=8,
)

with contextlib.suppress(offbeat.TrainingFinished):  # This site may return after the end.
    with offbeat.distribute(model, optimizer, method=method) as optimizer:
        print(f"site {optimizer.rank} starts at step {optimizer.completed_steps}", flush=True)
        for step in range(optimizer.completed_steps, args.steps):
            seed = step * optimizer.world_size + optimizer.rank
            model(sample(train, 16, args.length, seed)).backward()
            optimizer.step()
            optimizer.zero_grad()

    with torch.no_grad():
        loss = model(sample(held_out, 128, args.length, seed=0))
    print(f"sites {optimizer.consensus_ranks}: held-out loss {loss:.4f}")
    torch.save(model.state_dict(), "model.pt")
