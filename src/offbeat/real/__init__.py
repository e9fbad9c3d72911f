"""Everything that runs as real processes.

`processes` is `offbeat.run`, and `loop` is `offbeat.distribute`. Both find their peers through
`rendezvous`, run their nodes in a `host`, and send messages over the `transport`.

Start with `host/host.py`.
"""
