"""The error for a misplaced option says where the option belongs."""

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.cli.configuration import CannotServe, serving_config
from broker_ext.config.settings import read_settings
from broker_ext.hosting.configuration import PLUGIN


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"acl_file": "acl"}, "acl_file belongs under the plugin's access$"),
        ({"crl_file": "crl"}, "crl_file belongs under the plugin's access.listeners.NAME$"),
        ({"token_file": "token"}, "token_file belongs under the plugin's admin"),
        ({"session_expiry_interval": 1}, "belongs at the top level of the file$"),
        ({"certfile": "pem"}, "certfile belongs under the top-level listeners.NAME$"),
        ({"access": {"events": True}}, f"^access: .* events belongs directly under {PLUGIN}$"),
        ({"access": {"jwt": {"acl_file": "acl"}}}, "^access: jwt: .* under the plugin's access$"),
        ({"admin": {"certfile": "pem"}}, r"did you mean 'cert_file'\?$"),
    ],
)
def test_a_misplaced_plugin_option_names_its_section(options, message):
    with pytest.raises(ValueError, match=message):
        read_settings(options)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"data": "d"}, f"data belongs directly under {PLUGIN}$"),
        ({"plugins": {PLUGIN: None, "access": {}}}, f"access belongs directly under {PLUGIN}"),
        ({PLUGIN: {}}, f"{PLUGIN} belongs under plugins$"),
        ({"listeners": {"default": {"events": True}}}, "events belongs directly under"),
        (
            {
                "listeners": {"default": {"bind": ":1883"}},
                "plugins": {PLUGIN: {"password_file": "p"}},
            },
            "password_file belongs under the plugin's access",
        ),
    ],
)
def test_serve_names_the_section_of_a_misplaced_option(config, message):
    with pytest.raises(CannotServe, match=message):
        serving_config(config)


@pytest.mark.parametrize("option", [["--data", "d"], ["--data=d"]])
def test_a_cli_option_before_its_command_gets_a_hint(option):
    result = CliRunner().invoke(app, [*option, "sessions"])
    assert result.exit_code == 2
    assert "--data belongs after the command" in result.output
