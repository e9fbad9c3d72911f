"""The `offbeat` command without turn-taking: all TCP connections transfer at once.

The kernel also sizes the socket buffers itself, as it would without `egress.py` and `ingress.py`.
Worker processes import this script again, which applies the patches there too. Every process that
opens a patched connection creates a file in the directory that `EVIDENCE` names.
"""

import os
import sys
from pathlib import Path
from unittest.mock import patch

from offbeat.cli import main
from offbeat.real.transport import egress, peer, stream


def no_ingress(*_: object) -> None:
    Path(os.environ["EVIDENCE"], str(os.getpid())).touch()


patch.object(egress.LinkScheduler, "acquire", lambda *_: True).start()
patch.object(egress.LinkScheduler, "release", lambda *_: None).start()
patch.object(stream, "limit_unsent", lambda *_: None).start()
patch.object(peer, "Ingress", no_ingress).start()

if __name__ == "__main__":
    sys.exit(main())
