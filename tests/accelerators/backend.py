"""Importing this makes a stand-in for NCCL the backend of the stand-in device.

Operations are queued on the backend's stream (see streams.h), and a thread carries them out in
order with Gloo. The other rules of NCCL and their sources:

- `shutdown()` and `abort()` return once all ranks have called one of them (NCCL, `ncclCommDestroy`
  and `ncclCommAbort`).
- Sends and receives must be grouped, and a backend's first operation needs all ranks
  (`torch.distributed.batch_isend_irecv`).
- All ranks must issue their operations in the same order (ProcessGroupNCCL.hpp), so only one of a
  process's threads may do so. Autograd's thread acts for the one that waits in `backward()`.
- If a rank disappears, operations do not end before the watchdog's timeout.
"""

import contextlib
import ctypes
import functools
import queue
import threading
from collections import Counter
from datetime import timedelta

import torch
import torch.distributed as dist

from offbeat.collectives import BACKENDS
from offbeat.real.host.process_groups import BACKEND_FACTORIES
from offbeat.real.loop.protocol import torch_collectives
from tests.accelerators.stand_in import DEVICE, library, patience, violations

library.use_in_collective.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_bool
library.use_in_collective.restype = ctypes.c_bool
operations = Counter()
"""The operations that this process has issued, by name."""


def require(holds, problem):
    if not holds:
        violations.value += 1
        raise RuntimeError(problem)


class Work(dist.Work):
    def __init__(self, end, outputs):
        super().__init__()
        self._end, self._outputs = end, outputs

    def wait(self, timeout=None):
        self._end.wait(torch.accelerator.current_stream())
        return True

    def is_completed(self):
        return self._end.query()

    def get_future(self):
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


class Backend:
    def __init__(self, store, rank, size, ip="127.0.0.1", *_):
        self._store, self._size = store, size
        self._gloo = BACKEND_FACTORIES["gloo"](store, rank, size, ip, None, None)
        self._stream, self._jobs = torch.Stream(DEVICE), queue.SimpleQueue()
        self._thread = self._group = None
        threading.Thread(target=self._work, daemon=True).start()

    def allreduce(self, tensors, *options):
        return self._issue("allreduce", [], tensors, [_on_host(tensors), *options])

    def broadcast(self, tensors, *options):
        return self._issue("broadcast", [], tensors, [_on_host(tensors), *options])

    def allgather(self, outputs, inputs, *_):
        arguments = [[_on_host(outputs[0])], _on_host(inputs)]
        return self._issue("allgather", inputs, outputs[0], arguments)

    def alltoall_base(self, received, sent, *sizes):
        arguments = [*_on_host([received, sent]), *sizes]
        return self._issue("alltoall_base", [sent], [received], arguments)

    def _start_coalescing(self):
        require(self._thread is not None, "the first operation needs all ranks")
        self._group = []

    def send(self, tensors, peer, tag):
        self._group.append((self._gloo.send, tensors, peer))

    def recv(self, tensors, peer, tag):
        self._group.append((self._gloo.recv, tensors, peer))

    def _end_coalescing(self):
        group, self._group = self._group, None
        calls = [functools.partial(call, _on_host(x), peer, 0) for call, x, peer in group]
        reads, writes = (
            [x[0] for call, x, _ in group if call == kind]
            for kind in (self._gloo.send, self._gloo.recv)
        )
        return self._enqueue("send and recv", reads, writes, calls)

    def shutdown(self):
        if self._store.add("closed", 1) == self._size:
            self._store.set("all closed", "")
        try:
            self._store.wait(["all closed"], timedelta(seconds=patience.value))
        except dist.DistNetworkError:
            pass  # The rank that served the store has left, after all had arrived.
        except dist.DistStoreError:
            require(False, "deadlock: the other ranks have not closed the backend")
        self._jobs.put(None)

    def abort(self):
        if threading.current_thread().daemon:
            threading.Event().wait()  # In the worst case, the other ranks never come.
        self.shutdown()

    def _issue(self, name, reads, writes, arguments):
        call = functools.partial(getattr(self._gloo, name), *arguments)
        return self._enqueue(name, reads, writes, [call])

    def _enqueue(self, name, reads, writes, calls):
        thread = threading.current_thread()
        if isinstance(thread, threading._DummyThread):
            thread = threading.main_thread()
        self._thread = self._thread or thread
        require(thread is self._thread, "two threads issue collectives")
        operations[name] += 1
        current = torch.accelerator.current_stream()
        self._stream.wait_stream(current)
        torch.accelerator.set_stream(self._stream)
        try:
            time = library.begin_collective()
            for tensors, is_write in ((reads, False), (writes, True)):
                for x in tensors:
                    is_ordered = library.use_in_collective(x.data_ptr(), x.nbytes, is_write)
                    require(is_ordered, "race: a collective uses the memory of another stream")
            self._jobs.put((calls, time))
            return Work(self._stream.record_event(), writes)
        finally:
            torch.accelerator.set_stream(current)

    def _work(self):
        with contextlib.suppress(RuntimeError):
            while job := self._jobs.get():
                for work in [call() for call in job[0]]:
                    work.wait()
                library.end_collective(self._stream.stream_id, job[1])


class ProcessGroup(dist.ProcessGroup):
    """The process group that `init_process_group(DEVICE)` creates."""

    group_name = "0"

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._backend = Backend(store, rank, size)

    def getBackendName(self):  # noqa: N802
        return DEVICE

    def allreduce(self, *arguments):
        return self._backend.allreduce(*arguments)

    def broadcast(self, *arguments):
        return self._backend.broadcast(*arguments)

    def allgather(self, *arguments):
        return self._backend.allgather(*arguments)

    def barrier(self, opts=None):
        """An all-reduce that the host waits for."""
        work = self.allreduce([torch.zeros(1, device=DEVICE)])
        work.wait()
        torch.accelerator.current_stream().synchronize()
        return work

    def shutdown(self):
        self._backend.shutdown()


def _on_host(tensors):
    """Return CPU tensors with the same memory, so that Gloo's copies are not counted."""
    views = []
    for tensor in tensors:
        assert tensor.device.type == DEVICE
        assert tensor.is_contiguous()
        memory = (ctypes.c_byte * tensor.nbytes).from_address(tensor.data_ptr())
        memory.owner = tensor
        views.append(torch.frombuffer(memory, dtype=tensor.dtype))
    return views


dist.Backend.register_backend(DEVICE, ProcessGroup, devices=[DEVICE])
torch_collectives.DEFAULT_BACKENDS[DEVICE] = BACKENDS["nccl"] = DEVICE
BACKEND_FACTORIES[DEVICE] = BACKEND_FACTORIES["nccl"] = Backend
