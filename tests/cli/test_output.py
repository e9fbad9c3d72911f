"""Terminal output."""

from offbeat.cli.output import print_named_lines


def test_a_path_is_printed_without_emoji_or_markup(capsys):
    print_named_lines([("saved in", "[red]/a:b:c")])
    assert capsys.readouterr().out == "saved in   [red]/a:b:c\n"
