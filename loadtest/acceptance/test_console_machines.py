"""The console of a cluster with a roster, in a browser: inviting, following and removing machines."""

import re
import shlex
from collections.abc import Callable, Iterator

import pytest
from conftest import wait_for
from console_browser import check_page, opened, signed_in, url
from machines import Machine
from playwright.sync_api import Browser, Locator, Page, expect

SLOW = 60_000
# Machine names cannot contain markup or quotes, but zones can.
ODD_ZONE = "<b>l'Est</b> $HOME"
NewMachine = Callable[[str], Machine]


@pytest.fixture
def paris(new: NewMachine) -> Machine:
    first = new("paris")
    first.init("--capacity", "1G")
    return first


@pytest.fixture
def page(paris: Machine, browser: Browser) -> Iterator[Page]:
    """The page "Nodes", for the admin token."""
    context = signed_in(paris, browser, paris.admin_token.strip())
    yield opened(paris, context, "cluster")
    context.close()


def press(scope: Page | Locator, name: str) -> None:
    scope.get_by_role("button", name=name, exact=True).click()


def row(page: Page, name: str) -> Locator:
    """Wherever the page lists a machine. An assertion on it fails if that is more than one place."""
    return page.locator(f"tr:has(strong:text-is('{name}'))").or_(node(page, name))


def node(page: Page, name: str) -> Locator:
    return page.locator(".node").filter(has=page.get_by_role("heading", name=name, exact=True))


def add(page: Page, name: str, zone: str = "", kind: str = "storage") -> Locator:
    """Submits "Add a machine", and returns the dialog that follows."""
    press(page, "Add a machine")
    page.get_by_role("textbox", name="Name").fill(name)
    page.get_by_role("textbox", name="Zone").fill(zone)
    page.locator(f"[name=kind][value={kind}]").check()
    press(page, "Continue")
    return page.get_by_role("dialog", name=f"Add {name}")


def command(dialog: Locator) -> list[str]:
    """The arguments of the dialog's first command."""
    program, *words = shlex.split(dialog.locator("pre").first.inner_text().removeprefix("sudo "))
    assert program == "hayloft"
    return words


def remove(page: Page, name: str, action: str) -> None:
    """Confirms the open dialog."""
    page.get_by_label(f"Type {name} to confirm").fill(name)
    press(page, action)
    expect(page.get_by_text(f"Machine {name} removed")).to_be_visible(timeout=SLOW)


def apply_layout(page: Page, copies: str) -> None:
    page.get_by_role("link", name=f"Review the layout with {copies}").last.click()
    press(page, "Preview changes")
    expect(page.locator(".facts")).to_contain_text(f"Redundancy{copies}", timeout=SLOW)
    press(page, "Apply")
    press(page.get_by_role("dialog"), "Apply")
    expect(page.get_by_role("heading", name="Nodes")).to_be_visible(timeout=SLOW)


def test_three_homes_are_added_and_one_is_removed(page: Page, paris: Machine, new: NewMachine, closed_address: str) -> None:
    dialog = add(page, "lyon", ODD_ZONE)
    expect(dialog).to_contain_text("expires in 24 h")
    expect(dialog).to_contain_text("stores encrypted data and gets no key")
    expect(row(page, "lyon")).to_contain_text("Invited")
    check_page(page, "machine-invited")
    verb, token = command(dialog)
    assert verb == "join"
    with page.context.expect_page() as tab:
        dialog.get_by_role("link", name="Install Hayloft").click()
    expect(tab.value.locator(".manual .wanted")).to_contain_text("Install the program")
    tab.value.close()
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    press(dialog, "Copy the join command")
    assert page.evaluate("navigator.clipboard.readText()") == f"sudo hayloft join {token}"
    new("lyon").join_closed(token, closed_address, "--capacity", "1G")
    expect(dialog).to_contain_text("lyon has joined. Reached through paris.", timeout=SLOW)
    expect(dialog.get_by_text(token)).to_be_hidden()
    press(dialog, "Close")

    dialog = add(page, "nantes")
    new("nantes").join_closed(command(dialog)[1], closed_address, "--capacity", "1G")
    expect(dialog.get_by_role("link", name="Review the layout with 3 copies")).to_be_visible(timeout=SLOW)
    check_page(page, "machine-joined")
    apply_layout(page, "3 copies")
    assert paris.run("layout", "wait").returncode == 0
    expect(page.get_by_role("heading", name=f"Zone {ODD_ZONE}")).to_be_visible()
    expect(page.locator(".card", has=row(page, "lyon"))).to_contain_text(ODD_ZONE)
    expect(row(page, "paris")).to_contain_text(re.compile("This machine.*gateway up.* of 1.0 GB used"))
    expect(node(page, "nantes")).to_contain_text("Reached through paris")
    expect(node(page, "paris")).to_contain_text("Bridge to lyon and nantes")
    notice = page.locator(".notice.warn").first
    expect(notice).to_contain_text(re.compile("paris.* is a single point of failure"), timeout=SLOW)
    check_page(page, "machines")
    overview = opened(paris, page.context, "")
    expect(overview.locator(".zones .rtt", has_text="bridged")).to_have_count(1, timeout=SLOW)
    check_page(overview, "machines-overview")
    expect(overview.locator(".verdict.warn")).to_contain_text("Healthy, with 1 warning", timeout=SLOW)
    expect(overview.locator("p", has_text="half of its uplink")).to_be_visible()
    overview.locator("p", has_text="only bridge").get_by_role("link", name="How to fix this").click()
    expect(overview.locator(".manual .wanted")).to_contain_text("Keep S3 running without your home")
    overview.close()

    wait_for(lambda: paris.ctl("status")["health"]["status"] == "healthy")
    press(page, "Remove nantes")
    remove(page, "nantes", "Remove machine")
    expect(row(page, "nantes")).to_contain_text("Removed")
    expect(node(page, "nantes")).to_contain_text("still has a role")
    check_page(page, "machine-removed")
    apply_layout(page, "2 copies")
    expect(row(page, "nantes")).to_have_count(0, timeout=SLOW)
    page.goto(f"{url(paris)}#/events")
    expect(page.get_by_text("admin_token removed the machine nantes.")).to_be_visible(timeout=SLOW)
    expect(page.get_by_text("invited the machine lyon")).to_contain_text(ODD_ZONE)
    check_page(page, "machine-events")


def test_an_unsafe_removal_shows_the_risk_and_the_advice(page: Page, paris: Machine, new: NewMachine) -> None:
    for name in ["lyon", "nice"]:
        new(name).join(paris.invite(name), "--capacity", "1G")
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", "2")
    assert paris.run("layout", "wait").returncode == 0
    page.reload()
    press(page, "Remove paris")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("It runs the last gateway")
    expect(dialog).to_contain_text("paris cannot be removed here")
    expect(dialog).not_to_contain_text("hayloft remove")
    press(dialog, "Close")
    press(page, "Remove lyon")
    expect(dialog).to_contain_text(re.compile("not safe.*writes would fail.*First move its data"))
    check_page(page, "machine-unsafe")
    page.get_by_label("Type lyon to confirm").fill("paris")
    press(page, "Remove anyway")
    expect(dialog.get_by_role("alert")).to_contain_text("does not match")
    remove(page, "lyon", "Remove anyway")
    expect(row(page, "lyon")).to_contain_text("Removed")


def test_a_risk_that_arises_after_the_question_is_not_forced(page: Page, paris: Machine, new: NewMachine) -> None:
    new("lyon").join(paris.invite("lyon"), "--capacity", "1G")
    press(page, "Remove lyon")
    page.get_by_label("Type lyon to confirm").fill("lyon")
    wait_for(lambda: paris.nodes_up() == 2)
    paris.ctl("layout", "apply", "--copies", "2")
    press(page, "Remove machine")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("lyon was not removed")


def test_invitations_are_checked_replaced_and_cancelled(page: Page, paris: Machine) -> None:
    for name, refusal in [("<img src=x>", "name is invalid"), ("paris", "already a member")]:
        add(page, name)
        expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(refusal)
        check_page(page, "machine-form")
        press(page, "Cancel")
    press(add(page, "lyon"), "Close")
    dialog = add(page, "lyon")
    expect(dialog).to_contain_text("The earlier invitation for lyon is cancelled")
    press(dialog, "Close")
    press(page, "Cancel the invitation for lyon")
    press(page, "Cancel invitation")
    expect(row(page, "lyon")).to_have_count(0)
    assert paris.ctl("machines")["invitations"] == []

    dialog = add(page, "nice")
    token = command(dialog)[1]
    paris.ctl("remove", "nice", "--yes")
    expect(dialog).to_contain_text("The invitation was cancelled")
    expect(dialog.get_by_text(token)).to_be_hidden()
    paris.invite("brest", "--expires-in", "1s")
    expect(row(page, "brest")).to_contain_text("Invitation expired")
    page.goto(f"{url(paris)}#/events")
    expect(page.get_by_text("the invitation for lyon")).to_be_visible(timeout=SLOW)


def test_a_bridge_and_a_gateway_are_added(page: Page, paris: Machine, new: NewMachine) -> None:
    dialog = add(page, "lille", ODD_ZONE, "gateway")
    check_page(page, "machine-gateway")
    assert paris.ctl("machines")["invitations"] == []
    invited = paris.ctl(*command(dialog), "--recovery-key-file", paris.recovery_key)
    assert (invited["name"], invited["zone"], invited["gateway"]) == ("lille", ODD_ZONE, True)
    new("lille").join(invited["token"], "--capacity", "1G")
    expect(dialog).to_contain_text("lille has joined", timeout=SLOW)
    press(dialog, "Close")
    expect(row(page, "lille")).to_contain_text("Storage and gateway")
    expect(row(page, "lille")).to_contain_text("gateway up", timeout=SLOW)

    dialog, vps = add(page, "vps", kind="bridge"), new("vps")
    vps.join(*[vps.address if word == "HOST" else word for word in command(dialog)[1:]])
    expect(dialog).to_contain_text("vps has joined. Reached directly.", timeout=SLOW)
    press(dialog, "Close")
    expect(page.locator(".card", has=page.get_by_role("heading", name="Bridges"))).to_contain_text("vps")
    expect(node(page, "vps").get_by_role("link")).to_have_count(0)
    check_page(page, "machine-bridge")
    page.get_by_role("link", name="Edit layout").click()
    expect(page.get_by_role("table", name="Roles").locator("strong")).to_have_text(["lille", "paris"])


def test_a_read_only_token_sees_no_buttons(page: Page, paris: Machine, new: NewMachine, browser: Browser) -> None:
    new("lyon").join(paris.invite("lyon"), "--capacity", "1G")
    paris.invite("nantes")
    page.goto(f"{url(paris)}#/tokens")
    press(page, "New token")
    page.get_by_role("textbox", name="Name").fill("viewer")
    page.get_by_role("radio", name="Monitoring").check()
    press(page, "Create token")
    context = signed_in(paris, browser, page.get_by_role("group", name="the secret").inner_text())
    viewer = opened(paris, context, "cluster")
    expect(row(viewer, "nantes")).to_contain_text("Invited")
    expect(viewer.get_by_text("hayloft layout apply")).to_be_visible(timeout=SLOW)
    expect(viewer.get_by_role("main").locator("button:not(.copyable button), .button")).to_have_count(0)
    headers = {"x-hayloft-console": "1"}
    assert context.request.post(f"{url(paris)}api/RemoveMachine", data={"name": "lyon"}, headers=headers).status == 403
    context.close()


def test_machines_are_managed_without_a_quorum(page: Page, paris: Machine, new: NewMachine) -> None:
    lyon = new("lyon")
    lyon.join(paris.invite("lyon"), "--capacity", "1G")
    apply_layout(page, "2 copies")
    assert paris.run("layout", "wait").returncode == 0
    storage = paris.daemons.pop("storage")
    storage.kill()
    storage.wait()
    lyon.stop()
    page.reload()
    expect(row(page, "lyon")).to_contain_text("Down", timeout=SLOW)
    press(page, "Remove lyon")
    expect(page.get_by_role("dialog")).to_contain_text("not safe", timeout=SLOW)
    # One of two nodes is no majority, so the removal needs the recovery key.
    assert command(page.get_by_role("dialog")) == ["remove", "lyon"]
    press(page.get_by_role("dialog"), "Close")
    add(page, "nantes")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("no connected node", timeout=SLOW)


def test_the_encryption_page_follows_a_rotation_and_shows_rejected_rows(page: Page, paris: Machine) -> None:
    page.get_by_text("More", exact=True).click()
    page.get_by_role("link", name="Encryption", exact=True).click()
    expect(page.get_by_text("Encrypted", exact=True)).to_be_visible()
    rotate = command(page.locator("main"))
    info = paris.ctl(*rotate, "--no-wait", "--recovery-key-file", paris.recovery_key)
    expect(page.get_by_role("progressbar", name="Progress of Metadata")).to_be_visible(timeout=SLOW)
    expect(page.locator(".facts")).to_contain_text("Key generation2")

    rows = {"node": "ab" * 32, "name": "lyon", "count": 3, "lastRow": f"the row {ODD_ZONE}", "lastSecsAgo": 60}
    page.route("**/api/GetEncryption", lambda route: route.fulfill(json=info | {"rejections": [rows]}))
    expect(page.get_by_role("table", name="Rejected rows")).to_contain_text(ODD_ZONE, timeout=SLOW)
    check_page(page, "encryption")
