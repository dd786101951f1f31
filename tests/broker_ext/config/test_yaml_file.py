"""Configuration files with text that was copied from a web page, deep nesting or many aliases."""

import pytest

from broker_ext.config.yaml_file import read_config


@pytest.mark.parametrize("rest", ["", "    type: tcp\n"])
def test_a_no_break_space_after_an_option_is_named_with_its_line(tmp_path, rest):
    file = tmp_path / "broker.yaml"
    file.write_text(f"listeners:\n  default:\n    bind:\xa0localhost\n{rest}", encoding="utf-8")
    with pytest.raises(ValueError, match=r"3[:,] replace the no-break space"):
        read_config(file)


def test_a_no_break_space_in_a_value_is_kept(tmp_path):
    file = tmp_path / "broker.yaml"
    file.write_text("a: b:\xa0c\nd: |\n  e:\xa0f", encoding="utf-8")
    assert read_config(file) == {"a": "b:\xa0c", "d": "e:\xa0f"}


def chain(first, link, length):
    """YAML in which each line refers to the line before it, by the aliases in ``link``."""
    lines = [f"k{n}: &k{n} {link.replace('*', f'*k{n - 1}')}" for n in range(1, length)]
    return "\n".join([f"k0: &k0 {first}", *lines])


TOO_LARGE = {
    "lists": ("a: " + "[" * 5000 + "]" * 5000, ":1: the values are nested more than 64"),
    "sections": ("".join(" " * n + "a:\n" for n in range(500)), ":65: the values are nested"),
    "nested aliases": (chain("[1]", "[*]", 500), ":64: the values are nested"),
    "aliases": (chain("[1]", "[*, *, *, *, *, *, *, *, *]", 30), ":7: aliases repeat more than"),
    "merges": (chain("{a: 1}", "{<<: [*, *, *, *]}", 30), ":9: aliases repeat more than 250,000"),
    "long text": (chain("x" * 100_000, "[*, *, *, *, *, *, *]", 4), ":4: aliases repeat more"),
    "cycle": ("a: &a\n  b: [*a]", ":2: an alias refers to a section that contains it"),
}


@pytest.mark.thorough
@pytest.mark.parametrize(("text", "problem"), TOO_LARGE.values(), ids=TOO_LARGE)
def test_deep_nesting_and_multiplying_aliases_are_refused_with_their_line(tmp_path, text, problem):
    file = tmp_path / "broker.yaml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=f"broker.yaml{problem}"):
        read_config(file)


def test_many_sections_can_share_options_through_an_alias(tmp_path):
    file = tmp_path / "broker.yaml"
    sections = "".join(f"b{n}: {{<<: *common, port: {n}}}\n" for n in range(300))
    file.write_text("common: &common {qos: 1, topics: [a, b]}\n" + sections, encoding="utf-8")
    assert read_config(file)["b299"] == {"qos": 1, "topics": ["a", "b"], "port": 299}
