"""`hayloft plan` with and without a cluster, and the console's plan page."""

import json
import re
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from conftest import BIN, Cluster, wait_for
from console_browser import check_page, opened
from machines import Machine
from playwright.sync_api import BrowserContext, expect

THREE = ["--home", "a=8T", "--home", "b=8TB", "--home", "c=8000 G"]


def plan(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs the command with a token file that does not exist, so it fails if it prepares to call a cluster."""
    env = {"HAYLOFT_ADMIN_TOKEN_FILE": "/nonexistent"}
    return subprocess.run([str(BIN / "hayloft"), "plan", *arguments], capture_output=True, text=True, env=env)


def schemes(*arguments: str) -> dict[str, Any]:
    result = plan(*arguments, "--json")
    assert result.returncode == 0, result.stderr
    return {estimate["scheme"]: estimate for estimate in json.loads(result.stdout)["schemes"]}


def test_the_figures_of_the_manual_need_no_cluster() -> None:
    text = plan(*THREE, "--uplink", "40Mbit").stdout
    assert re.search(r"3 copies +8\.0 TB +2 sites +1 in 1,900,000", text), text
    assert re.search(r"coded 2\+1 +16\.0 TB +1 site +1 in 1,500 +1 in 1,100", text), text
    assert "survives one loss, not two" in text
    assert "Not possible: 5 copies needs 5 storage nodes" in text


def test_every_assumption_has_an_option() -> None:
    stated = json.loads(plan(*THREE, "--json").stdout)["statedAssumptions"]
    values = {"--uplink": "1Gbit", "--resync-bandwidth": "1MB", "--disk-speed": "1MB/s"}
    for i, assumption in enumerate(stated):
        value = values.get(assumption["option"], "7%" if "%" in assumption["value"] else "3d")
        changed = json.loads(plan(*THREE, assumption["option"], value, "--json").stdout)["statedAssumptions"]
        assert [j for j, other in enumerate(changed) if other["source"] == "given"] == [i]


def test_a_given_default_is_not_called_a_guess() -> None:
    stated = json.loads(plan(*THREE, "--uplink", "40Mbit", "--disk-wait", "7", "--json").stdout)["statedAssumptions"]
    assert [row["option"] for row in stated if row["source"] == "given"] == ["--disk-wait", "--uplink"]


def test_the_check_agrees_with_the_closed_form() -> None:
    for estimate in schemes("--home", "a=8T", "--home", "b=8T", "--witness", "c", "--check").values():
        run = estimate["monteCarlo"]
        assert min(run["loss"]["cases"], run["blockLoss"]["cases"]) >= 1000
        assert estimate["yearlyLoss"] == pytest.approx(run["loss"]["yearly"], rel=0.1)
        assert estimate["yearlyBlockLoss"] == pytest.approx(run["blockLoss"]["yearly"], rel=0.1)


def test_one_site_and_fifty_sites_give_results() -> None:
    assert list(schemes("--home", "a=8 TiB")) == ["oneCopy"]
    many = schemes(*(f"--home=s{i}={i + 1}T" for i in range(50)))
    assert list(many) == ["oneCopy", "twoCopies", "coded", "threeCopies", "fiveCopies"]
    assert "\x1b" not in plan("--home", "\x1b[2J=8T").stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "use --home NAME=SIZE"),
        (["--home", "8T"], "such as paris=8T"),
        (["--home", "a=0"], "size 0"),
        (["--home", "a=1,5T"], "a disk of 1 B is too small"),
        (["--home", "a=8T", "--home", "b=8000"], "Give each size a unit"),
        (["--home", "a=8T,b=8T"], "repeat --home"),
        (["--home", "a=8T", "--home", "b=8T", "--witness", "c=200G"], "give only the name"),
        (["--home", "a=9000P"], "too large"),
        (["--home", "\x1b[2J=NaN"], "is not a size"),
        (["--home", "a=8T", "--witness", "a"], "no site with disks"),
        ([*THREE, "--uplink", "40M"], "such as 40Mbit"),
        ([*THREE, "--uplink", "0Mbit"], "uplink is out of range"),
        ([*THREE, "--uplink", "d=1Gbit"], "no site is named `d`"),
        ([*THREE, "--disk-failure", "NaN%"], "write a percentage"),
        ([f"--home=s{i}=1T" for i in range(101)], "at most 100"),
    ],
)
def test_bad_input_is_explained(arguments: list[str], message: str) -> None:
    result = plan(*arguments)
    assert result.returncode in (1, 2)
    assert message in result.stderr
    assert "\x1b" not in result.stderr


def test_without_homes_the_sites_are_the_clusters(home: Cluster) -> None:
    found = home.ctl("plan", "--uplink", "zone1=1Gbit")
    assert [(site["name"], site["uplinkBitsPerSec"]) for site in found["sites"]] == [("zone1", 10**9)]
    assert found["current"] == ["oneCopy"]
    capacity = home.ctl("status")["nodes"][0]["role"]["capacity"]
    assert found["schemes"][0]["usableBytes"] == pytest.approx(capacity, rel=0.01)


def test_the_clusters_gateways_and_bridges_are_counted(new: Callable[[str], Machine], closed_address: str) -> None:
    paris = new("paris")
    paris.init("--capacity", "8T")
    for name in ["lyon", "nantes"]:
        new(name).join_closed(paris.invite(name), closed_address, "--capacity", "8T")
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", "3")
    wait_for(lambda: [site["noOpenPort"] for site in paris.ctl("plan")["sites"]] == [True, True, False])
    found = paris.ctl("plan")
    assert [site["noGateway"] for site in found["sites"]] == [True, True, False]
    (copies,) = (scheme for scheme in found["schemes"] if scheme["scheme"] == "threeCopies")
    assert round(copies["hoursWithoutWrites"] / 24) == 4 and round(copies["diskRepairSecs"] / 86400) == 30
    bridge = new("vps")
    bridge.join(paris.invite("vps", "--bridge"), "--address", bridge.address)
    wait_for(lambda: paris.ctl("plan")["offSite"] == {"gateways": 0, "bridges": 1})


def test_the_console_plans_edited_sites(home: Cluster, operator: BrowserContext) -> None:
    page = opened(home, operator, "plan")
    expect(page.get_by_role("row", name="In use")).to_contain_text("1 copy")
    page.get_by_label("Disks").fill("4 TB")
    for name in ["<b>lyon", "nantes"]:
        page.get_by_role("button", name="Add site").click()
        page.keyboard.type(name)
        page.get_by_role("group", name=f"Site {name}").get_by_label("Disks").fill("4 TB, 4 TB")
    calculate = page.get_by_role("button", name="Calculate")
    calculate.click()
    expect(page.get_by_role("img", name=re.compile(r"coded 2\+1: 1[12]\.\d TB, 1 in"))).to_be_visible()
    expect(page.get_by_text("survives one loss, not two")).to_be_visible()
    expect(page.get_by_text("In use")).to_have_count(0)
    check_page(page)

    page.get_by_role("group", name="Site zone1").get_by_label("Witness").check()
    calculate.click()
    expect(page.get_by_role("img", name=re.compile(r"2 copies \+ witness: 8\.0 TB"))).to_be_visible()
    expect(page.get_by_text("Not possible: coded 2+1 needs 3 sites")).to_be_visible()

    page.get_by_role("group", name="Site <b>lyon").get_by_label("Disks").fill("1,5 TB")
    calculate.click()
    expect(page.locator(".form-error")).to_contain_text('Site <b>lyon: "1" is not a disk size')
    page.close()
