"""What counts as a credential in data, text and command lines, and how it is restored."""

import shlex
from functools import partial

import pytest

from offbeat.util.credentials import (
    NAMES,
    PLACEHOLDER,
    hide_credentials,
    hide_in_command,
    hide_in_message,
    restore_credentials,
)
from offbeat.util.labels import label

TOKEN = "hf_madeUpForThisTest"


@pytest.mark.parametrize("name", NAMES)
def test_text_under_each_name_is_hidden_at_any_depth_and_restored(name, monkeypatch):
    data = {"sources": [{"options": {name: TOKEN}}], f"problem.{name}": TOKEN}
    hidden = hide_credentials(data)
    assert hidden == {"sources": [{"options": {name: PLACEHOLDER}}], f"problem.{name}": PLACEHOLDER}
    monkeypatch.delenv(name.upper(), raising=False)
    with pytest.raises(ValueError, match=f"set the environment variable {name.upper()}$"):
        restore_credentials(hidden)
    assert restore_credentials(hidden, stored=data) == data
    monkeypatch.setenv(name.upper(), "new")
    assert restore_credentials(hidden, stored=data)[f"problem.{name}"] == "new"


@pytest.mark.parametrize(
    "data",
    [
        {"token": "<pad>"},
        {"token": "x" * 15},
        {"bos_token": "<|begin_of_text|>", "PAD_TOKEN": "[a long padding token]"},
        {"tokens": TOKEN, "tokenizer": TOKEN, "sort_key": TOKEN, "password_file": TOKEN},
        "abfss://a-long-container-name@account/train",
        "https://a-long-name-of-a-host:8080?mail=a@b.org",
        {"use_auth_token": True, "secret": 42, "password": "", "api_key": None},
        "Method(secret=0.5, password=None, use_auth_token=True, api_key=1e-3)",
        "Method(secret=Other(k=1), password=[1, 2], token='<pad>', my_secrets=abc)",
        "https://user@host:8080/a@b",
        "https://host:8080?mail=a@b.org",
        "pass --secret FILE; the secret: a file",
    ],
)
def test_other_settings_stay(data):
    assert hide_credentials(data) == data


@pytest.mark.parametrize(
    ("template", "value"),
    [
        ("postgresql://me:{}@db:5432/table", "p@ss:w#rd"),
        ("cannot read 'https://me:{}@host/data.csv'", "123"),
        ("https://host/data?api_key={}&page=2", "abc"),
        ("Namespace(name='x', password='{}')", "a b, c)"),
        ('Config(\n  secret="{}"\n)', r"it's \" here"),
        ("Loader(options={{'hf_token': '{}'}})", "abc"),
        ("make(token={}, size=3)", TOKEN),
        ("{{access_token: {}}}", "12ab"),
        ("namespace(HF_TOKEN='{}')", "abc"),
        ("Namespace(lr=1, wandb_api_key='{}')", "abc"),
        ("Session(headers={{'X-Api-Key': '{}'}})", "abc"),
        ("git+https://{}@host/models.git", TOKEN),
        (f"https://{{}}:{PLACEHOLDER}@host/models.git", TOKEN),
    ],
)
def test_credentials_in_text_are_hidden(template, value):
    hidden = template.format(PLACEHOLDER)
    assert hide_credentials(template.format(value)) == hide_credentials(hidden) == hidden


@pytest.mark.parametrize(
    "name", ["hub_token", "aws_secret_access_key", "Password", "PGPASSWORD", "apiKey", "X-Api-Key"]
)
def test_the_last_words_of_a_name_decide(name, monkeypatch):
    assert hide_credentials({name: TOKEN}) == {name: PLACEHOLDER}
    monkeypatch.setenv(name.upper().replace("-", "_"), "new")
    assert restore_credentials({name: PLACEHOLDER}) == {name: "new"}


def test_a_restored_password_is_escaped_for_its_url(monkeypatch):
    monkeypatch.setenv("PASSWORD", "a/b@c")
    assert restore_credentials(f"ftp://me:{PLACEHOLDER}@host") == "ftp://me:a%2Fb%40c@host"


@pytest.mark.parametrize(
    "template",
    [
        "--hf-token {} --lr 1",
        "--problem.token={} next",
        "data.api_key={}",
        "--set=password={}",
        "--data=s3://me:{}@bucket",
        "--problem 'make(token={})'",
        "--use_auth_token --seed 1 --token '<pad>' --secret true --password=x{}",
    ],
)
def test_credentials_in_a_command_are_hidden(template):
    expected = template.replace("x{}", "{}").format(PLACEHOLDER)
    assert hide_in_command(shlex.split(template.format(TOKEN))) == shlex.split(expected)


def test_a_message_loses_the_credentials_of_its_source():
    source = {"token": TOKEN, "password": "is"}
    assert hide_in_message(f"{TOKEN} is invalid", source) == f"{PLACEHOLDER} is invalid"


def test_a_label_hides_arguments_by_their_names():
    def load(name, password, **options):
        raise NotImplementedError

    value = partial(load, "net", "a, b", token=TOKEN, headers={"api_key": "c d"})
    expected = "load(net, *, token=*, headers={api_key: *})".replace("*", PLACEHOLDER)
    assert label(value, positional=True) == expected


@pytest.mark.parametrize("form", [list, tuple, repr, label])
def test_the_value_of_an_option_is_hidden_in_a_list_of_arguments(form, monkeypatch):
    def arguments(key):
        others = ["--use_auth_token", "--lr", "0.1", "--secret", "true", "--token", "x"]
        return ["train.py", "--wandb_key", key, f"--db.password={key}", "-api-key", key, *others]

    hidden = hide_credentials(form(arguments(TOKEN)))
    assert TOKEN not in str(hidden)
    assert hidden == form(arguments(PLACEHOLDER))
    for name in ("WANDB_KEY", "PASSWORD", "API_KEY"):
        monkeypatch.setenv(name, "new")
    if form is not label:
        assert restore_credentials(hidden) == form(arguments("new"))
