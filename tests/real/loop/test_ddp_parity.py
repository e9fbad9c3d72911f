"""Scripts that work under DDP give the same result under AllReduceSGD."""

import contextlib
import functools
import gc
from unittest import mock

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

from offbeat import RunError, methods, reestimate_statistics
from tests.support.ddp_parity import (
    Embedded,
    Experts,
    Mixed,
    against_ddp,
    case,
    clipped,
    convolutional,
    sparse_adam,
)
from tests.support.loop_cases import (
    LOOP_METHODS,
    adamw,
    assert_close,
    backward,
    batch,
    distribute,
    flat,
    is_same_on_all_ranks,
    mlp,
    sgd,
    train,
)
from tests.support.runtime import buffers

test_ddp_scripts_give_the_same_result_under_distribute = pytest.mark.slow(case.as_test(2))


@case
def changing_gradients_before_they_are_averaged_is_refused(rank):
    def clip(model):
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)

    def replace(model):
        model[0].bias.grad = model[0].bias.grad.sign()

    def write_data(model):
        model[0].weight.grad.data[0, 0] += 1e-3

    for change in (clip, replace, write_data):
        model = mlp()
        with distribute(model, sgd(model)) as optimizer:
            train(model, optimizer, rank, range(2))
            before = flat(model)
            with pytest.raises(ValueError, match="pass sync_gradients=True"):
                train(model, optimizer, rank, range(1), functools.partial(change, model))
            assert flat(model).equal(before)
            optimizer.zero_grad(set_to_none=False)
            optimizer.step()
    with distribute(model, sgd(model), sync_gradients=False) as optimizer:
        clipped(model, optimizer, rank)
    assert is_same_on_all_ranks(flat(model))


@case
def a_later_write_to_grad_data_is_refused_in_the_hundredth_step(rank):
    with distribute(model := mlp(), sgd(model)) as optimizer:
        train(model, optimizer, rank, range(10))
        with pytest.raises(ValueError, match="pass sync_gradients=True"):
            train(model, optimizer, rank, range(99), lambda: model[0].bias.grad.data.add_(1e-6))
        assert optimizer.completed_steps == 99


@case
def a_rank_whose_gradients_stay_learns_why_another_has_left(rank):
    def clamp():
        model[0].bias.grad.data.clamp_(max=1e9 if rank else -1e9)

    with (
        pytest.raises(RunError if rank else ValueError, match="pass sync_gradients=True"),
        distribute(model := mlp(), sgd(model)) as optimizer,
    ):
        train(model, optimizer, rank, range(1), clamp)


@case
def a_scaler_may_unscale_gradients_before_they_are_averaged(rank):
    scaler = torch.amp.GradScaler("cpu")
    with distribute(model := mlp(), sgd(model)) as optimizer:
        scaler.scale(model(batch(rank, 0)[0]).mean()).backward()
        scaler.unscale_(optimizer)
        scaler.step(optimizer)
        assert optimizer.completed_steps == 1


@case
def ddp_wrappers_are_disabled(rank):
    for method in (methods.LocalSGD(local_steps=4), methods.AllReduceSGD()):
        expected = mlp()
        with distribute(expected, sgd(expected), method, sync_gradients=True) as optimizer:
            clipped(expected, optimizer, rank)
        for how in ("passed", "before", "inside"):
            model = mlp()
            wrapper = None if how == "inside" else DDP(model)
            with distribute(wrapper if how == "passed" else model, sgd(model), method) as optimizer:
                wrapper = wrapper or DDP(model)
                clipped(wrapper, optimizer, rank)
                with wrapper.no_sync():
                    backward(wrapper, rank, 0)
                assert not is_same_on_all_ranks(model[0].weight.grad)
            assert torch.equal(flat(model), flat(expected)), (method, how)
            backward(wrapper, rank, 0)
            assert is_same_on_all_ranks(model[0].weight.grad), "DDP works again after the block"


@case
def finalizing_backward_by_hand_matches_ddp(rank):
    def loop(wrapper, optimizer, steps):
        def finalize_and_clip():
            wrapper.finalize_backward()
            nn.utils.clip_grad_norm_(wrapper.parameters(), 0.3)

        wrapper.require_manual_backward_finalization = True
        train(wrapper, optimizer, rank, steps, finalize_and_clip)

    expected, wrapper = DDP(mlp()), DDP(mlp())
    loop(expected, sgd(expected), range(8))
    inner = sgd(wrapper)
    loop(wrapper, inner, range(3))
    assert not wrapper.should_finalize_after_backward
    with distribute(wrapper, inner) as optimizer:
        assert wrapper.should_finalize_after_backward
        assert not expected.should_finalize_after_backward
        loop(wrapper, optimizer, range(3, 6))
    loop(wrapper, inner, range(6, 8))
    assert not wrapper.should_finalize_after_backward
    assert_close(flat(wrapper), flat(expected))


@case
def finalizing_backward_from_a_hook_is_refused(rank):
    wrapper = DDP(model := mlp())
    wrapper.require_manual_backward_finalization = True
    model[0].weight.register_post_accumulate_grad_hook(lambda _: wrapper.finalize_backward())
    with (
        distribute(wrapper, sgd(model), methods.LocalSGD(local_steps=4)),
        pytest.raises(RuntimeError, match=r"from a backward hook.*call it after backward\(\)"),
    ):
        backward(wrapper, rank, 0)


@case
def a_wrapper_that_the_garbage_collector_has_frozen_is_disabled(rank):
    wrapper = DDP(model := mlp())
    gc.freeze()
    with (
        mock.patch("offbeat.real.loop.model.ddp.gc", gc),
        distribute(model, sgd(model), methods.LocalSGD(local_steps=4)),
    ):
        backward(wrapper, rank, 0)
        assert not is_same_on_all_ranks(model[0].weight.grad)
    assert gc.get_freeze_count() > 0


@case
def unused_parameters_match_ddp(rank):
    ddp = {"find_unused_parameters": True}
    against_ddp(rank, Experts, adamw, ddp=ddp)
    against_ddp(rank, lambda: Experts(8000), adamw, ddp=ddp)
    against_ddp(rank, Experts, adamw, clipped, ddp=ddp, sync_gradients=True)
    against_ddp(rank, Experts, adamw, ddp=ddp, method=methods.SyncSGD(servers=2))


@case
def parameters_keep_their_strides_and_their_own_storage(rank):
    def check(model):
        for p, original in zip(model.parameters(), convolutional().parameters(), strict=True):
            assert (p.stride(), p.untyped_storage().nbytes()) == (original.stride(), p.nbytes)

    def loop(model, optimizer, rank):
        train(model, optimizer, rank)
        check(model)

    model = against_ddp(
        rank, convolutional, lambda m: torch.optim.Adam(m.parameters(), fused=True), loop
    )
    check(model)
    assert all(p.untyped_storage().resizable() for p in model.parameters())


@case
def buffers_agree(rank):
    def normalized():
        return nn.Sequential(nn.BatchNorm1d(16), mlp())

    expected, model, inputs = DDP(normalized()), normalized(), batch(9, 0)[0]
    train(expected, sgd(expected), rank)
    with torch.no_grad():
        outputs = expected.eval()(inputs)
    with distribute(model, sgd(model)) as optimizer:
        train(model, optimizer, rank, range(3))
        with torch.inference_mode(), optimizer.consensus():
            assert is_same_on_all_ranks(model[0].running_mean)
        train(model, optimizer, rank, range(3, 6))
    assert_close(model.eval()(inputs), outputs)
    reestimate_statistics(model, [batch(rank, 0)])
    assert_close(model[0].running_mean, batch(0, 0)[0].mean(0))
    if rank == 0:
        with mock.patch.object(buffers, "GRACE_SECONDS", 0):
            reestimate_statistics(model, [inputs])
        assert_close(model[0].running_mean, inputs.mean(0))


@case
def mixed_dtypes_match_ddp(rank):
    against_ddp(rank, Mixed, adamw)
    against_ddp(rank, Mixed, sgd, clipped, sync_gradients=True)


def muon_and_adamw(model):
    matrices, others = ([p for p in model.parameters() if p.ndim == n] for n in (2, 1))
    return [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=1e-2)]


@case
def several_optimizers_match_ddp(rank):
    against_ddp(rank, mlp, muon_and_adamw)
    against_ddp(rank, mlp, muon_and_adamw, method=methods.SyncSGD(servers=2))
    expected, model = DDP(mlp()), mlp()
    with expected.join():
        train(expected, muon_and_adamw(expected), rank, range(4 + 2 * rank))
    first, second = muon_and_adamw(model)
    with distribute(model, first) as first, distribute(model, second) as second:
        train(model, [first, second], rank, range(4 + 2 * rank))
    assert_close(flat(model), flat(expected))


@case
def sparse_gradients_match_ddp(rank):
    for make in (sparse_adam, sgd, lambda m: torch.optim.Adagrad(m.parameters())):
        against_ddp(rank, Embedded, make)
    against_ddp(rank, Embedded, sparse_adam, sync_gradients=True)


@case
def mixed_dtypes_sparse_gradients_and_several_optimizers_resume(rank):
    for make, make_optimizer in ((Mixed, adamw), (Embedded, sparse_adam), (mlp, muon_and_adamw)):
        model, resumed, method = make(), make(), methods.DiLoCo(local_steps=4)
        with distribute(model, make_optimizer(model), method) as optimizer:
            train(model, optimizer, rank)
            saved = optimizer.state_dict()
            train(model, optimizer, rank)
        with distribute(resumed, make_optimizer(resumed), method) as optimizer:
            optimizer.load_state_dict(saved)
            train(resumed, optimizer, rank)
        assert torch.equal(flat(model), flat(resumed)), make


@case
def ranks_agree_after_uneven_epochs(rank):
    for method in (
        methods.AllReduceSGD(),
        methods.DiLoCo(local_steps=2),
        methods.DESLOC(local_steps=2, state_steps={"exp_avg_sq": 4}),
        methods.StochasticGradientPush(),
        methods.PowerSGD(),
    ):
        model = DDP(mlp())
        with distribute(model, adamw(model), method) as optimizer:
            clipped(model, optimizer, rank, range(2 + 3 * rank))
            with optimizer.consensus():
                assert is_same_on_all_ranks(flat(model))
            with model.join():
                clipped(model, optimizer, rank, range(3 - 2 * rank))
            assert optimizer.node.round == 8
            assert is_same_on_all_ranks(flat(model)) or not method.agreed(7)
            optimizer.load_state_dict(optimizer.state_dict(exact=True))


@case
def no_method_moves_a_parameter_that_is_never_used(rank):
    moved = []
    for method in LOOP_METHODS:
        model = Experts()
        with distribute(model, adamw(model), method) as optimizer:
            train(model, optimizer, rank, range(8))
        if not torch.allclose(flat(model[3]), flat(mlp()), atol=1e-6):
            moved.append(type(method).__name__)
    assert moved == [], moved


def test_safetensors_and_accelerate_keep_all_parameters_inside_and_after_the_block(tmp_path):
    accelerate = pytest.importorskip("accelerate.utils")

    def check():
        safetensors.torch.save_model(model, tmp_path / "plain")
        assert_close(safetensors.torch.load_file(tmp_path / "plain"), model.state_dict())
        kept = accelerate.clean_state_dict_for_safetensors(model.state_dict())
        assert_close(kept, model.state_dict())

    model = mlp()
    with distribute(model, adamw(model), methods.DiLoCo()) as optimizer:
        train(model, optimizer, 0)
        check()
    check()
    with contextlib.suppress(KeyError), distribute(model, optimizer):
        raise KeyError
    check()


@pytest.mark.parametrize("training", [True, False])
def test_reestimate_statistics_leaves_frozen_batch_norm_layers_untouched(training):
    model = nn.Sequential(nn.BatchNorm1d(16), nn.BatchNorm1d(16)).train(training)
    model[0].requires_grad_(False).eval()
    reestimate_statistics(model, [batch(0, 0)])
    assert not model[0].running_mean.any()
    assert_close(model[1].running_mean, batch(0, 0)[0].mean(0))
    assert [layer.training for layer in model] == [False, training]


def test_updating_parameters_with_a_second_undistributed_optimizer_is_an_error():
    model = mlp()
    with distribute(model, sgd(model[2])) as optimizer:
        train(model, optimizer, 0)
        assert torch.equal(model[0].weight, mlp()[0].weight)
        with pytest.raises(ValueError, match=r"0\.\w+ is not in the optimizer but was updated"):
            train(model, [optimizer, sgd(model[0])], 0)


def test_sync_gradients_with_clip_norm_is_rejected():
    model = mlp()
    with pytest.raises(ValueError, match="cannot be combined with clip_norm"):
        distribute(model, sgd(model), sync_gradients=True, clip_norm=1.0)
