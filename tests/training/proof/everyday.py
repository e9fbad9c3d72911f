"""Models and losses as tutorials and papers write them, at small sizes."""

import math
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

device = torch.device("cpu")


class Quickstart(nn.Module):
    def __init__(self):
        super().__init__()
        self.flatten = nn.Flatten()
        self.linear_relu_stack = nn.Sequential(nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 3))

    def forward(self, x):
        x = self.flatten(x)
        return self.linear_relu_stack(x)


class Mnist(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv1 = nn.Conv2d(1, 4, 3, 1)
        self.conv2 = nn.Conv2d(4, 4, 3, 1)
        self.dropout1 = nn.Dropout(0.25)
        self.fc1 = nn.Linear(16, 3)

    def forward(self, x):
        x = F.relu(self.conv1(x))
        x = F.max_pool2d(F.relu(self.conv2(x)), 2)
        x = F.dropout(self.dropout1(x), training=self.training)
        x = torch.flatten(x, 1)
        return F.log_softmax(self.fc1(x), dim=1)


class Blitz(nn.Module):
    def __init__(self):
        super(Blitz, self).__init__()  # noqa: UP008
        self.conv = nn.Conv2d(1, 6, 3)
        self.fc = nn.Linear(54, 3)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.conv(x)), (2, 2))
        x = x.view(-1, self.num_flat_features(x))
        return self.fc(x)

    def num_flat_features(self, x):
        size = x.size()[1:]
        num_features = 1
        for s in size:
            num_features *= s
        return num_features


class BasicBlock(nn.Module):
    def __init__(self, inplanes, planes, downsample=None):
        super().__init__()
        self.conv1 = nn.Conv2d(inplanes, planes, 3, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(planes)
        self.relu = nn.ReLU(inplace=True)
        self.downsample = downsample

    def forward(self, x):
        identity = x
        out = self.bn1(self.conv1(x))
        if self.downsample is not None:
            identity = self.downsample(x)
        out += identity
        return self.relu(out)


class ResNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.tensor([0.5]).view(1, 1, 1, 1))
        self.register_buffer("std", torch.tensor([0.2]).view(1, 1, 1, 1))
        self.layer1 = nn.Sequential(BasicBlock(1, 4, nn.Conv2d(1, 4, 1)), BasicBlock(4, 4))
        self.avgpool = nn.AdaptiveAvgPool2d((1, 1))
        self.fc = nn.Linear(4, 3)

    def _forward_impl(self, x):
        x = (x - self.mean) / self.std
        return self.fc(torch.flatten(self.avgpool(self.layer1(x)), 1))

    def forward(self, x):
        return self._forward_impl(x)


class DenseBlock(nn.ModuleDict):
    def __init__(self):
        super().__init__()
        for i in range(2):
            self.add_module(f"denselayer{i + 1}", nn.Conv2d(1 + 2 * i, 2, 3, padding=1))

    def forward(self, init_features):
        features = [init_features]
        for _, layer in self.items():
            new_features = layer(torch.cat(features, 1))
            features.append(new_features)
        return torch.cat(features, 1)


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.downs = nn.ModuleList([nn.Conv2d(1, 2, 3, padding=1), nn.Conv2d(2, 2, 3, padding=1)])
        self.ups = nn.ModuleList()
        for _ in range(2):
            self.ups.append(nn.ConvTranspose2d(2, 2, 2, 2))
            self.ups.append(nn.Conv2d(4, 2, 3, padding=1))
        self.pool = nn.MaxPool2d(2, 2)

    def forward(self, x):
        skip_connections = []
        for down in self.downs:
            x = down(x)
            skip_connections.append(x)
            x = self.pool(x)
        skip_connections = skip_connections[::-1]
        for idx in range(0, len(self.ups), 2):
            x = self.ups[idx](x)
            skip = skip_connections[idx // 2]
            if x.shape != skip.shape:
                x = F.interpolate(x, size=skip.shape[2:])
            x = self.ups[idx + 1](torch.cat((skip, x), dim=1))
        return x


class SqueezeExcite(nn.Module):
    def __init__(self):
        super().__init__()
        self.avg_pool = nn.AdaptiveAvgPool2d(1)
        self.fc = nn.Sequential(nn.Linear(1, 2), nn.ReLU(inplace=True), nn.Linear(2, 1))

    def forward(self, x):
        b, c, _, _ = x.size()
        y = self.fc(self.avg_pool(x).view(b, c)).sigmoid().view(b, c, 1, 1)
        return x * y.expand_as(x)


def drop_path(x, drop_prob=0.0, training=False, scale_by_keep=True):
    if drop_prob == 0.0 or not training:
        return x
    keep_prob = 1 - drop_prob
    shape = (x.shape[0],) + (1,) * (x.ndim - 1)
    random_tensor = x.new_empty(shape).bernoulli_(keep_prob)
    if keep_prob > 0.0 and scale_by_keep:
        random_tensor.div_(keep_prob)
    return x * random_tensor


class ConvNeXtBlock(nn.Module):
    def __init__(self):
        super().__init__()
        self.dwconv = nn.Conv2d(1, 1, 7, padding=3)
        self.pwconv = nn.Linear(1, 1)
        self.gamma = nn.Parameter(1e-6 * torch.ones(1))
        self.drop_prob = 0.1

    def forward(self, x):
        shortcut = x
        x = self.pwconv(self.dwconv(x).permute(0, 2, 3, 1))
        if self.gamma is not None:
            x = self.gamma * x
        return shortcut + drop_path(x.permute(0, 3, 1, 2), self.drop_prob, self.training)


class ViT(nn.Module):
    def __init__(self):
        super().__init__()
        self.img_size = 8
        self.proj = nn.Conv2d(1, 8, 4, 4)
        self.cls_token = nn.Parameter(torch.zeros(1, 1, 8))
        self.pos_embedding = nn.Parameter(torch.randn(1, 5, 8))
        self.qkv = nn.Linear(8, 24)
        self.scale = 4**-0.5
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        B, _, H, _ = x.shape
        assert self.img_size == H, f"Input height ({H}) doesn't match model ({self.img_size})."
        x = self.proj(x).flatten(2).transpose(1, 2)
        x = torch.cat((self.cls_token.expand(B, -1, -1), x), dim=1)
        x += self.pos_embedding[:, : x.size(1)]
        qkv = self.qkv(x).chunk(3, dim=-1)
        q, k, v = map(lambda t: t.reshape(B, -1, 2, 4).transpose(1, 2), qkv)  # noqa: C417
        attn = (torch.einsum("bhid,bhjd->bhij", q, k) * self.scale).softmax(dim=-1)
        return self.head((attn @ v).transpose(1, 2).reshape(B, -1, 8)[:, 0])


class VAE(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc21 = nn.Linear(64, 2)
        self.fc22 = nn.Linear(64, 2)
        self.fc3 = nn.Linear(2, 64)

    def reparameterize(self, mu, logvar):
        std = torch.exp(0.5 * logvar)
        eps = torch.randn_like(std)
        return mu + eps * std

    def forward(self, x):
        mu, logvar = self.fc21(x.view(-1, 64)), self.fc22(x.view(-1, 64))
        return torch.sigmoid(self.fc3(self.reparameterize(mu, logvar))), mu, logvar


class GaussianPolicy(nn.Module):
    def __init__(self):
        super().__init__()
        self.mu = nn.Linear(8, 2)
        self.log_std = nn.Parameter(torch.zeros(2))

    def forward(self, x):
        dist = torch.distributions.Normal(self.mu(x), self.log_std.exp())
        return dist.log_prob(dist.rsample())


class Generator(nn.Module):
    img_shape = (1, 4, 4)

    def __init__(self):
        super().__init__()
        self.model = nn.Sequential(
            nn.Linear(8, 16), nn.BatchNorm1d(16, 0.8), nn.LeakyReLU(0.2, inplace=True), nn.Tanh()
        )

    def forward(self, z):
        img = self.model(z)
        return img.view(img.size(0), *self.img_shape)


class Discriminator(nn.Sequential):
    def __init__(self):
        super().__init__(nn.utils.spectral_norm(nn.Linear(8, 4)), nn.LeakyReLU(0.2))


class LstmClassifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden_size = 4
        self.num_layers = 1
        self.embedding = nn.Embedding(10, 4)
        self.lstm = nn.LSTM(4, 4, 1, batch_first=True)
        self.fc = nn.Linear(4, 3)

    def forward(self, x):
        self.lstm.flatten_parameters()
        h0 = torch.zeros(self.num_layers, x.size(0), self.hidden_size).to(device)
        c0 = torch.zeros(self.num_layers, x.size(0), self.hidden_size).to(device)
        out, _ = self.lstm(self.embedding(x), (h0, c0))
        return self.fc(out[:, -1, :])


class PackedGru(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(10, 4)
        self.rnn = nn.GRU(4, 4, bidirectional=True, batch_first=True)

    def forward(self, text):
        lengths = (text >= 0).sum(1).cpu()
        packed = nn.utils.rnn.pack_padded_sequence(
            self.embedding(text), lengths, batch_first=True, enforce_sorted=False
        )
        _, hidden = self.rnn(packed)
        return torch.cat((hidden[-2, :, :], hidden[-1, :, :]), dim=1)


class AttentionDecoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(10, 4)
        self.cell = nn.GRUCell(4, 4)
        self.out = nn.Linear(4, 10)

    def forward(self, trg):
        keys = self.embedding(trg)
        outputs = torch.zeros(trg.shape[0], trg.shape[1], 10).to(trg.device)
        hidden = keys.new_zeros(trg.shape[0], 4)
        for t in range(1, trg.shape[1]):
            weights = F.softmax(torch.bmm(keys, hidden.unsqueeze(2)), dim=1)
            hidden = self.cell((weights * keys).sum(1), hidden)
            outputs[:, t] = self.out(hidden)
        return outputs


class TextCnn(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding.from_pretrained(torch.ones(10, 4))
        self.convs = nn.ModuleList([nn.Conv2d(1, 2, (k, 4)) for k in (2, 3)])
        self.fc = nn.Linear(4, 3)

    def forward(self, x):
        x = self.embedding(x).unsqueeze(1)
        x = [F.relu(conv(x)).squeeze(3) for conv in self.convs]
        x = [F.max_pool1d(i, i.size(2)).squeeze(2) for i in x]
        return self.fc(torch.cat(x, 1))


class PositionalEncoding(nn.Module):
    def __init__(self):
        super().__init__()
        self.dropout = nn.Dropout(0.1)
        self.register_buffer("pe", torch.arange(80.0).view(20, 1, 4).sin())

    def forward(self, x):
        x = x + self.pe[: x.size(0)]
        return self.dropout(x)


class TransformerLm(nn.Module):
    def __init__(self):
        super().__init__()
        self.d_model = 4
        self.embedding = nn.Embedding(10, 4)
        self.pos_encoder = PositionalEncoding()
        layer = nn.TransformerEncoderLayer(4, 2, 8)
        self.encoder = nn.TransformerEncoder(layer, 1, enable_nested_tensor=False)

    def forward(self, src, src_mask=None):
        src = self.pos_encoder(self.embedding(src) * math.sqrt(self.d_model))
        if src_mask is None:
            src_mask = nn.Transformer.generate_square_subsequent_mask(len(src)).to(device)
        return self.encoder(src, src_mask)


class CachedMaskLm(TransformerLm):
    src_mask = None

    def forward(self, src):
        if self.src_mask is None or self.src_mask.size(0) != len(src):
            self.src_mask = torch.log(torch.tril(torch.ones(len(src), len(src))))
        return super().forward(src, self.src_mask)


@dataclass
class GPTConfig:
    block_size: int = 8
    vocab_size: int = 10
    n_head: int = 2
    n_embd: int = 4
    dropout: float = 0.0


class CausalSelfAttention(nn.Module):
    def __init__(self, config):
        super().__init__()
        self.c_attn = nn.Linear(config.n_embd, 3 * config.n_embd)
        self.n_head = config.n_head
        self.n_embd = config.n_embd
        self.dropout = config.dropout
        self.flash = hasattr(torch.nn.functional, "scaled_dot_product_attention")

    def forward(self, x):
        B, T, C = x.size()
        q, k, v = self.c_attn(x).split(self.n_embd, dim=2)
        q, k, v = (t.view(B, T, self.n_head, C // self.n_head).transpose(1, 2) for t in (q, k, v))
        if self.flash:
            y = torch.nn.functional.scaled_dot_product_attention(
                q, k, v, dropout_p=self.dropout if self.training else 0, is_causal=True
            )
        else:
            att = (q @ k.transpose(-2, -1)) * (1.0 / math.sqrt(k.size(-1)))
            att = att.masked_fill(self.bias[:, :, :T, :T] == 0, float("-inf"))
            y = F.softmax(att, dim=-1) @ v
        return y.transpose(1, 2).contiguous().view(B, T, C)


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.config = config = GPTConfig()
        self.transformer = nn.ModuleDict(
            {
                "wte": nn.Embedding(config.vocab_size, config.n_embd),
                "wpe": nn.Embedding(config.block_size, config.n_embd),
                "h": nn.ModuleList([CausalSelfAttention(config)]),
            }
        )
        self.lm_head = nn.Linear(config.n_embd, config.vocab_size, bias=False)
        self.transformer.wte.weight = self.lm_head.weight

    def forward(self, idx, targets=None):
        _, t = idx.size()
        assert t <= self.config.block_size, f"Cannot forward sequence of length {t}"
        pos = torch.arange(0, t, dtype=torch.long, device=idx.device)
        x = self.transformer.wte(idx) + self.transformer.wpe(pos)
        for block in self.transformer.h:
            x = block(x)
        if targets is None:
            return self.lm_head(x[:, [-1], :]), None
        logits = self.lm_head(x)
        return logits, F.cross_entropy(logits.view(-1, logits.size(-1)), targets.view(-1))


class LlamaBlock(nn.Module):
    def __init__(self):
        super().__init__()
        self.eps = 1e-6
        self.weight = nn.Parameter(torch.ones(8))
        self.w1 = nn.Linear(8, 8, bias=False)
        self.freqs_cis = torch.polar(torch.ones(4), torch.arange(4.0))

    def _norm(self, x):
        return x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True) + self.eps)

    def forward(self, x):
        x = self._norm(x.float()).type_as(x) * self.weight
        pairs = torch.view_as_complex(x.reshape(*x.shape[:-1], -1, 2))
        return F.silu(self.w1(torch.view_as_real(pairs * self.freqs_cis).flatten(1)))


class MixtureOfExperts(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate = nn.Linear(8, 3)
        self.experts = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

    def forward(self, inputs):
        weights, selected = torch.topk(self.gate(inputs), 2)
        weights = F.softmax(weights, dim=1, dtype=torch.float).to(inputs.dtype)
        results = torch.zeros_like(inputs)
        for i, expert in enumerate(self.experts):
            batch_idx, nth = torch.where(selected == i)
            results[batch_idx] += weights[batch_idx, nth, None] * expert(inputs[batch_idx])
        return results


class LoraLinear(nn.Linear):
    def __init__(self):
        super().__init__(8, 4)
        self.lora_A = nn.Parameter(torch.randn(2, 8))
        self.lora_B = nn.Parameter(torch.zeros(4, 2))
        self.scaling = 0.5
        self.weight.requires_grad = False

    def forward(self, x):
        result = F.linear(x, self.weight, bias=self.bias)
        result += (x @ self.lora_A.transpose(0, 1) @ self.lora_B.transpose(0, 1)) * self.scaling
        return result


class LinearProbe(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = ResNet().requires_grad_(False)
        self.classifier = nn.Linear(3, 3)

    def forward(self, x):
        with torch.no_grad():
            features = self.backbone(x)
        return self.classifier(features)


class Gcn(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(8, 3))
        self.register_parameter("bias", None)
        self.adj = torch.eye(4).to_sparse()

    def forward(self, input):
        output = torch.spmm(self.adj, torch.mm(input, self.weight))
        return output + self.bias if self.bias is not None else output


class DeepFm(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(50, 4)
        self.offsets = np.array((0, *np.cumsum([10] * 5)[:-1]))

    def forward(self, x):
        x = self.embedding(x + x.new_tensor(self.offsets).unsqueeze(0))
        return 0.5 * torch.sum(torch.sum(x, dim=1) ** 2 - torch.sum(x**2, dim=1), dim=1)


class Tabular(nn.Module):
    def __init__(self):
        super().__init__()
        self.hparams = {"activation": "relu", "columns": [0, 2]}
        self.embeds = nn.ModuleList([nn.Embedding(10, 2), nn.Embedding(10, 2)])
        self.fc = nn.Linear(4, 1)

    def forward(self, x_cat):
        embeddings = []
        for column, e in zip(self.hparams["columns"], self.embeds, strict=True):
            embeddings.append(e(x_cat[:, column]))
        x = torch.cat(embeddings, 1)
        if self.hparams["activation"] == "relu":
            return self.fc(torch.relu(x))
        raise ValueError(f"unknown activation {self.hparams['activation']}")


class Chomp1d(nn.Module):
    chomp_size = 2

    def forward(self, x):
        return x[:, :, : -self.chomp_size].contiguous()


class Tcn(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Conv1d(1, 2, 3, padding=2), Chomp1d(), nn.ReLU())

    def forward(self, x):
        return super().forward(x[:, None])[:, :, -1]


class TimeEmbedding(nn.Module):
    def __init__(self):
        super().__init__()
        self.dim = 8
        self.mlp = nn.Linear(8, 8)

    def forward(self, x):
        half_dim = self.dim // 2
        emb = np.log(10000) / (half_dim - 1)
        emb = torch.exp(torch.arange(half_dim, device=next(self.parameters()).device) * -emb)
        emb = x[:, 0, None] * emb[None, :]
        return self.mlp(torch.cat((emb.sin(), emb.cos()), dim=-1))


class ReverseLayer(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, alpha):
        ctx.alpha = alpha
        return x.view_as(x)

    @staticmethod
    def backward(ctx, grad_output):
        return grad_output.neg() * ctx.alpha, None


class DomainAdversarial(nn.Linear):
    def __init__(self):
        super().__init__(8, 2)

    def forward(self, x):
        return super().forward(ReverseLayer.apply(x, 0.5))


class NumberedLayers(nn.Module):
    def __init__(self):
        super().__init__()
        for i in range(2):
            setattr(self, f"fc{i}", nn.Linear(8, 8))

    def forward(self, x):
        for i in range(2):
            x = torch.tanh(getattr(self, f"fc{i}")(x))
        return x


class FocalLoss(nn.Module):
    def __init__(self, gamma=2.0, reduction="mean"):
        super().__init__()
        self.alpha = torch.tensor([0.2, 0.3, 0.5])
        self.gamma = gamma
        self.reduction = reduction

    def forward(self, inputs, targets):
        ce_loss = nn.CrossEntropyLoss(reduction="none")(inputs, targets)
        loss = self.alpha.to(inputs.device)[targets] * (1 - torch.exp(-ce_loss)) ** self.gamma
        return (loss * ce_loss).mean() if self.reduction == "mean" else (loss * ce_loss).sum()


def smoothed_loss(pred, target, smoothing):
    pred = pred.log_softmax(dim=-1)
    with torch.no_grad():
        true_dist = torch.zeros_like(pred)
        true_dist.fill_(smoothing / (pred.size(1) - 1))
        true_dist.scatter_(1, target.data.unsqueeze(1), 1 - smoothing)
    return torch.mean(torch.sum(-true_dist * pred, dim=-1))


def info_nce(features, _, temperature=0.1):
    features = F.normalize(features, dim=1)
    similarity = torch.matmul(features, features.T)
    mask = torch.eye(len(features), dtype=torch.bool).to(features.device)
    similarity = similarity.masked_fill(mask, -9e15)
    positive = mask.roll(shifts=len(features) // 2, dims=0)
    return (-similarity[positive] / temperature + similarity.logsumexp(dim=-1)).mean()


def weight_penalty(model):
    l2 = 0.0
    for name, param in model.named_parameters():
        if "bias" not in name:
            l2 += torch.norm(param, p=2)
    return 1e-4 * l2


IMAGES = torch.randn(4, 1, 8, 8, generator=torch.Generator().manual_seed(0))
VECTORS = IMAGES[:, 0, 0]
TOKENS = torch.arange(20).view(4, 5) % 10
_BY_INPUTS = {
    IMAGES: (
        *(Quickstart, Mnist, Blitz, ResNet, DenseBlock, UNet, SqueezeExcite, ConvNeXtBlock, ViT),
        *(VAE, LinearProbe),
    ),
    VECTORS: (
        *(GaussianPolicy, Generator, Discriminator, LlamaBlock, MixtureOfExperts, LoraLinear, Gcn),
        *(Tcn, TimeEmbedding, DomainAdversarial, NumberedLayers),
    ),
    TOKENS: (
        *(LstmClassifier, PackedGru, AttentionDecoder, TextCnn, TransformerLm, CachedMaskLm, GPT),
        *(DeepFm, Tabular),
    ),
}
MODELS = {kind: inputs for inputs, kinds in _BY_INPUTS.items() for kind in kinds}
"""Each model's class, and a batch of its inputs."""
TERMS = {
    "focal": FocalLoss(),
    "smoothed": partial(smoothed_loss, smoothing=0.1),
    "info_nce": info_nce,
    "penalty": weight_penalty,
}
"""Losses and a penalty, for `Quickstart`."""
