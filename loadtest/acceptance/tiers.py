"""A pytest plugin that puts each test into one tier, and plans which tests share a process. `--tier` runs one tier."""

import pathlib

import pytest

# Files whose tests need no root, and nothing but requirements-basic.txt.
BASIC = """
    access access_paths admin beside boto3 checksums conditions conformance k2v
    malformed ownership quotas settings signatures
""".split()
# Files and tests that build foreign SDKs, need loop devices, or measure load, and most that take over half a minute.
# All that is in neither list is in the merge tier, which keeps the data of the releases, the crashes and the manual's pages.
RELEASE = [
    "acme",
    "alerts",
    "bandwidth::a_key_rotation_does_not_outrun_a_slow_node",
    "coding::a_failed_disk_while_a_zone_is_down_is_reported_until_the_zone_returns",
    "coding::objects_coded_in_every_way_survive_the_loss_of_each_zone",
    "coding::the_benchmark_compares_the_classes",
    "compliance::more_random_operations",
    "console_buckets::a_backup_bucket_resumes_and_equals_that_of_the_command",
    "console_machines::three_homes_are_added_and_one_is_removed",
    "console_objects::a_large_upload_survives_a_killed_gateway_and_a_reload",
    "disks::a_redundant_machine_survives_each_disk_and_grows",
    "disks::a_server_returns_from_its_disks",
    "disks::copied_and_reinstalled_disks_fetch_only_the_difference",
    "encryption::a_cluster_is_encrypted_under_load_and_with_crashes",
    "encryption::a_conversion_explains_a_lack_of_space_and_resumes",
    "encryption::a_conversion_leaves_no_plaintext_after_a_compaction",
    "encryption::commands_lead_to_readmitting_metadata_from_before_a_rotation",
    "encryption::data_of_release_0_2_is_encrypted",
    "encryption::the_recovery_key_alone_reads_everything",
    "erasure",
    "feed_faults",
    "file_systems",
    "full_disk::coding_waits_for_the_recovery_points_of_a_full_disk",
    "homes",
    "index_shards::writes_to_one_bucket_spread_over_twelve_nodes",
    "k2v_client",
    "k2v_pollers",
    "losses::the_console_accepts_a_new_disk_but_not_a_bare_mount_point",
    "losses::the_first_machine_returns_with_the_recovery_key",
    "losses::the_last_survivor_continues_with_buckets_and_keys",
    "losses::the_status_says_what_blocks_a_replacement",
    "lost_blocks::a_purge_deletes_only_lost_data_and_acknowledges_what_it_must_keep",
    "lost_blocks::a_verification_without_a_quorum_says_why_it_waits",
    "lost_blocks::deleted_segments_are_noticed_at_startup_and_a_purge_covers_a_failed_copy",
    "machines::a_gateway_waits_for_its_own_node_before_it_follows_a_forced_layout",
    "machines::a_stopped_gateway_is_no_spare",
    "machines::bridges_are_shown_and_the_only_one_is_kept",
    "manual::three_households_keep_data_in_all_homes_and_cannot_read_each_other",
    "origin::a_store_moves_while_gateways_die_and_the_old_one_is_cut_off",
    "origin_hostile::empty_pages_and_folder_order_lose_nothing",
    "overview_api::traffic_links_and_gateways_are_cluster_wide_and_follow_a_failure",
    "pools::a_thousand_starts_leave_nothing_behind",
    "read_races::readers_see_only_the_winner",
    "read_races::readers_see_only_the_winner_during_layout_changes",
    "recovery::closed_survivors_are_given_a_machine_at_a_new_address",
    "recovery_points::one_disk_returns_the_day_before_a_hostile_gateway",
    "rehearsal",
    "rehearsal_exec",
    "rehearsal_routes",
    "replica_recovery::a_destroyed_cluster_is_restored_by_the_manual",
    "replica_recovery::a_rollback_keeps_a_copy_that_returned_to_earlier_bytes",
    "replica_recovery::one_command_repairs_lost_versions_in_place",
    "reports::a_chosen_load_is_searched_for_its_highest_rate",
    "reports::each_kind_of_result_has_a_page",
    "restore::every_kind_of_object_returns_and_outlives_its_point",
    "sdks::go_sdks",
    "sdks::java_sdk_2",
    "sdks::javascript_sdk_3",
    "setup::init_can_be_killed_at_every_step",
    "setup::join_can_be_killed_at_every_step",
    "setup::nodes_find_a_recovered_machine_at_the_old_address",
    "stated_losses::a_redundant_machine_warns_only_of_a_possible_loss",
    "stated_losses::a_survivor_that_was_full_states_its_loss_until_it_is_accepted",
    "stated_losses::an_empty_cluster_says_that_the_machines_of_another_dial_it",
    "status::a_node_whose_port_is_not_forwarded_is_reached_through_the_others",
    "survivor::a_friends_gateway_serves_nothing_and_going_back_readmits_its_rows",
    "survivor::a_layout_that_was_forced_without_the_key_has_no_standing_until_it_is_chosen",
    "survivor::a_skipped_restart_stops_s3_instead_of_postponing_the_loss",
    "survivor::machines_that_return_during_and_after_their_replacement_change_nothing",
    "survivor::no_gateway_serves_the_returned_machines_while_the_survivor_is_down",
    "survivor::the_command_is_refused_on_a_stopped_machine_while_the_others_run",
    "survivor::the_owner_goes_back_to_the_returned_machines",
    "survivor::two_survivors_keep_their_writes_until_the_owner_chooses",
    "proxies::a_gateway_without_power_is_dropped_within_seconds",
    "proxies::default_clients_finish_on_a_thin_uplink",
    "theft::a_removed_gateway_sends_no_alerts",
    "theft::an_owner_locks_out_a_thief_and_returns_to_service",
    "theft::every_recovery_rotates_the_keys_and_pauses_jobs",
    "volumes::only_known_disks_are_promised",
    "witness::a_full_spool_refuses_only_uploads_of_blocks",
    "witness::objects_survive_the_loss_of_each_zone",
]
# The files that take longest or wait most. They go first, so that no core is idle at the end.
LONGEST = """
    encryption coding disks alerts origin_hostile setup replica_recovery lost_blocks console_machines access_matrix
    notifications machines failures witness providers
""".split()


def short_name(path: pathlib.Path) -> str:
    return path.stem.removeprefix("test_")


def tier_of(test: pytest.Function) -> str:
    file = short_name(test.path)
    if file in RELEASE or f"{file}::{test.originalname.removeprefix('test_')}" in RELEASE:
        return "release"
    return "basic" if file in BASIC else "merge"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["basic", "merge", "release"], help="run only the tests of this tier")


def pytest_ignore_collect(collection_path: pathlib.Path, config: pytest.Config) -> bool | None:
    """The basic tier cannot import the other files, because it lacks their packages."""
    is_other = collection_path.name.startswith("test_") and short_name(collection_path) not in BASIC
    return True if config.option.tier == "basic" and is_other else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    items[:] = [test for test in items if config.option.tier in (None, tier_of(test))]
    places = {name: place for place, name in enumerate(LONGEST)}
    items.sort(key=lambda test: places.get(short_name(test.path), len(places)))
    for test in items:
        # A file stays in one process, so that its cluster is started once. The manual's pages share nothing.
        if "sandbox" not in test.fixturenames:
            test.add_marker(pytest.mark.xdist_group(short_name(test.path)))
