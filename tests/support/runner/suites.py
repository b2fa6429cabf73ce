"""Defines which tests `make test` runs, and how tests share the machine. Patterns match the names of jobs."""

# Each test of these programs is a job, named PROGRAM/TEST. Any other Rust test program is one job.
PROCESS_PER_TEST = {"cluster", "node", "raft_cluster", "simulation"}

# Each test file in these directories is a job.
PROCESS_PER_FILE = ["src/python/tests", "tests/external/commands", "tests/external/nats", "tests/external/standby"]

NEED_TOOLS = [
    "tests/external/backup",
    "tests/external/console",
    "tests/external/dist",
    "tests/external/go",
    "tests/external/kafka",
    "tests/external/monitoring",
    "tests/external/openapi",
    "tests/external/stubs",
]

# `make test` compiles the unit tests of these crates, and these test programs.
QUICK_CRATES = [
    *("protocol", "client", "core", "storage", "raft", "control", "broker"),
    *("service", "kafka", "nats", "frontend", "gateway", "node", "import", "cli"),
]
QUICK_PROGRAMS = ["cluster", "conventions", "node", "simulation"]
QUICK = [
    # Every layer.
    *(f"mainstem_{crate}" for crate in QUICK_CRATES),
    "conventions",
    "simulation/one_group",
    "tests/support/runner",
    # Clients.
    "node/api::producers::*",
    "cluster/replication::clients::publisher_follows_the_leader_and_survives_node_failures",
    "cluster/consumers::leader::*",
    "cluster/nats::publishes::retries_neither_duplicate_nor_reorder_messages",
    "src/python/tests/test_client.py",
    "node/http::routes::*",
    "cluster/events::tails::payload_cannot_add_events",
    "cluster/streams::kv_service::keys::conditions_treat_a_deleted_key_as_absent",
    # The command line.
    "README.md",
    "cluster/dev::three_nodes_survive_a_crash_and_a_restart",
    "cluster/streams::kv::buckets_from_the_command_line",
    # Regions.
    "cluster/regions::forwarding::client_reaches_remote_streams_through_its_own_cluster",
    "cluster/regions::mirrors::mirror_matches_its_origin",
    "cluster/regions::consumers::planned_promotion_redelivers_no_confirmed_ack",
    # Access control, the console and the data of earlier releases.
    "cluster/access::credentials::wrong_key_is_rejected_in_every_mode",
    "cluster/access::tokens::wrong_token_has_a_reason_and_never_becomes_anonymous",
    "node/console::pages::*",
    "cluster/backup::golden::*",
]

# These do not depend on elapsed time, and run at the lowest priority.
CPU_BOUND = ["machine", "simulation/*"]

# These also run at the lowest priority. They lock Cargo's build directory, so they run in turn, after the compilation.
USE_CARGO = ["code-size", "doc", "lint"]

# Each of these keeps a core busy with client load or six nodes, so they starve each other if they run concurrently.
LOADED = [
    *(f"cluster/faults::{module}::*" for module in ("disks", "namespaces", "quorum", "random", "upgrade")),
    "cluster/combinations::*",
    "docs/operate/*region*.md",
    "tests/external/monitoring",
]

# These measure latency. They run one at a time, beside only the CPU-bound tests.
ALONE = [
    "cluster/access::sessions::*",
    "cluster/consumers::pacing::*",
    "cluster/*::killed_leader_is_replaced_before_its_lease_expires",
    "cluster/*::paused_region_blocks_nothing_and_is_fenced_on_resume",
    "cluster/*::planned_failover_under_load_loses_nothing",
    "cluster/*::publish_without_quorum_fails_promptly",
    "cluster/*::readers_leave_a_removed_node",
    "cluster/*::rolling_restart_barely_delays_publishes",
    "cluster/*::session_without_quorum_gets_errors_promptly",
    "cluster/*::shard_does_not_move_while_a_node_is_offline",
    "cluster/*::slow_disks_cause_only_latency",
    "raft_cluster/*::one_broken_link_does_not_depose_the_leader",
]
