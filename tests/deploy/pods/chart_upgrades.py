"""Upgrades and rollbacks of a release, and the mistakes that they must survive or refuse."""

import time

from kubernetes import CHART, CONTROL_PLANE, NAME, RELEASE, Namespace, released_chart
from pod import RELEASED_TAG
from release import ALL, check_cluster, check_data, cluster
from support import Json, equal, eventually, expect, refused

MORE_MEMORY: Json = {"resources": {"limits": {"memory": "4Gi"}}}
INVALID: Json = {"config": {"engine": {"cache_bytes": "much"}}}
VALID: Json = {"config": {"engine": {"cache_bytes": "128MiB"}}}
ON_DELETE: Json = {"updateStrategy": "OnDelete"}
ROLLING: Json = {"updateStrategy": "RollingUpdate"}


def upgrade_stops_no_second_pod_while_one_is_down() -> None:
    with cluster(Namespace("down"), {}) as release:
        others = {release.node(1), release.node(2)}
        release.crash(0)
        refused(f"pod {NAME}-0 is not ready", release.upgrade, MORE_MEMORY)
        release.upgrade({"tls": {"clients": ["invoices"]}})
        refused("disruption budget", release.evict, 2)

        release.upgrade(MORE_MEMORY | ON_DELETE)
        refused(f"pod {NAME}-0 is not ready", release.upgrade, ROLLING)
        release.delete(release.node(0))
        release.start(0)
        release.wait_until_ready(*ALL)
        expect(others <= set(release.kubelet.pods()), "the repair stopped another pod")
        release.upgrade(ROLLING, "--wait")
        equal([release.node(n).container.spec.memory_bytes for n in ALL], [4 << 30] * 3)
        check_cluster(release.node(0))


def rollout_waits_for_a_pod_that_fails_meanwhile_with_the_feature_gate() -> None:
    gate = CONTROL_PLANE.feature_gate("MaxUnavailableStatefulSet")
    with gate, cluster(Namespace("gate"), {}) as release:
        second = release.node(1)
        release.crash(2)
        release.upgrade(MORE_MEMORY)
        release.delete(release.node(2))
        release.crash(0)
        release.start(2)
        release.wait_until_ready(1, 2)
        # The controller gets twice minReadySeconds to continue by mistake.
        time.sleep(10)
        expect(not second.terminating.is_set(), "pod 1 was stopped while pod 0 was down")
        release.start(0)
        release.wait_for_rollout()
        check_cluster(release.node(0))


def invalid_setting_changes_nothing() -> None:
    with cluster(Namespace("preflight"), {}) as release:
        before = release.namespace.objects()[f"StatefulSet/{NAME}"]["spec"]
        refused(f"{NAME}-preflight", release.upgrade, INVALID)
        equal(release.namespace.objects()[f"StatefulSet/{NAME}"]["spec"], before)
        release.delete(release.node(0))
        release.wait_until_ready(*ALL)
        release.upgrade(VALID)


def invalid_setting_without_hooks_affects_only_the_updated_pod() -> None:
    with cluster(Namespace("invalid"), {}) as release:
        release.upgrade(INVALID, "--no-hooks")
        eventually("the exit of pod 2", lambda: release.node(2).exit_codes)
        refused("disruption budget", release.evict, 0)
        release.crash(1)
        release.start(1)
        release.wait_until_ready(0, 1)
        check_data(release.node(0))
        release.upgrade(VALID, "--wait")
        check_cluster(release.node(2))


def released_chart_upgrades_and_rolls_back() -> None:
    namespace = Namespace("released")
    with cluster(namespace, {"image": {"tag": RELEASED_TAG}}, released_chart()) as release:
        check_cluster(release.node(0))
        release.upgrade({"image": {"tag": ""}}, "--wait")
        check_cluster(release.node(0))
        release.upgrade(ON_DELETE)
        refused("not found", namespace.get, f"configmaps/{NAME}")

        namespace.roll_back(1, "--wait")
        equal({release.node(n).settings["image"] for n in ALL}, {f"holdfast:{RELEASED_TAG}"})
        check_cluster(release.node(0))


def released_chart_upgrades_while_a_pod_is_down() -> None:
    namespace = Namespace("repair")
    with cluster(namespace, {"image": {"tag": RELEASED_TAG}}, released_chart()) as release:
        release.crash(0)
        refused("also --server-side=false", release.upgrade, {"image": {"tag": ""}})
        release.upgrade(
            {"image": {"tag": ""}} | INVALID | ON_DELETE, "--server-side=false", "--no-hooks"
        )
        # The pods of the previous chart still need its ConfigMap, unchanged.
        release.start(0)
        release.wait_until_ready(*ALL)
        release.upgrade(VALID | ROLLING, "--wait")
        check_cluster(release.node(0))


def confirmation_of_shrinking_counts_once() -> None:
    namespace = Namespace("confirmations")

    def upgrade(values: Json) -> None:
        namespace.helm("upgrade", values, "--reuse-values")

    namespace.helm("install", {"replicas": 5})
    upgrade({"replicas": 3, "shrinkTo": 3})
    for revision in (4, 6):
        upgrade({"replicas": 5})
        refused(f"--set confirmRevision={revision}", upgrade, {"replicas": 3})
        upgrade({"replicas": 3, "confirmRevision": revision})
        equal(replicas(namespace), 3)


def reused_values_do_not_shrink_after_a_failed_growth() -> None:
    """Helm reuses the values of the last successful revision, not those of the installed one."""
    namespace = Namespace("reuse")
    namespace.helm("install", {"replicas": 5})
    namespace.helm("upgrade", {"replicas": 3, "shrinkTo": 3})
    time_out_growing(namespace)
    refused("from 5 to 3", namespace.helm, "upgrade", MORE_MEMORY, "--reuse-values")


def request_for_confirmation_lists_every_risk() -> None:
    namespace = Namespace("risks")
    namespace.helm("install", {})
    for risk in ("cannot shrink to 1", 'tls.source from "chart" to "none"'):
        refused(risk, namespace.helm, "upgrade", {"replicas": 1, "tls": {"source": "none"}})


def shrinking_to_one_node_is_refused() -> None:
    namespace = Namespace("one")
    namespace.helm("install", {})
    refused("cannot shrink to 1", namespace.helm, "upgrade", {"replicas": 1, "shrinkTo": 1})


def rollback_does_not_shrink() -> None:
    # No pod runs here, so the growth times out.
    namespace = Namespace("rollbacks")
    namespace.helm("install", {})
    growth = ["upgrade", {"replicas": 5}, "--rollback-on-failure", "--timeout=3s"]
    refused("rollback-must-not-shrink-to-3", namespace.helm, *growth)
    equal(replicas(namespace), 5)

    namespace.kubectl("delete", "secret", f"--selector=name={RELEASE},status=pending-rollback")
    namespace.helm("upgrade", {"replicas": 5})
    namespace.helm("upgrade", {"replicas": 5} | MORE_MEMORY)
    namespace.roll_back(3)
    namespace.helm("upgrade", {"replicas": 3, "shrinkTo": 3})
    namespace.roll_back(1)
    namespace.roll_back(3)
    equal(replicas(namespace), 5)


def rollback_works_after_a_failed_growth_is_undone() -> None:
    namespace = Namespace("undone")
    namespace.helm("install", {})
    time_out_growing(namespace)
    namespace.helm("upgrade", {"replicas": 3, "shrinkTo": 3})
    equal(replicas(namespace), 3)
    namespace.roll_back(1)


def new_name_is_refused() -> None:
    namespace = Namespace("names")
    namespace.helm("install", {})
    refused(f"set fullnameOverride={NAME}", namespace.helm, "upgrade", {"fullnameOverride": "db"})
    namespace.helm("upgrade", {"fullnameOverride": NAME})


def changes_that_disconnect_the_nodes_need_confirmation() -> None:
    plain = {"tls": {"source": "none"}}
    for number, chart in enumerate((CHART, released_chart())):
        namespace = Namespace(f"sources{number}")
        namespace.helm("install", {}, chart=chart)
        certificate = namespace.get(f"secrets/{NAME}-node")["data"]
        refused('tls.source from "chart" to "none"', namespace.helm, "upgrade", plain)
        refused(
            'from "cluster.local" to "k8s"', namespace.helm, "upgrade", {"clusterDomain": "k8s"}
        )
        namespace.helm("upgrade", plain | {"confirmRevision": 2})
        equal(namespace.get(f"secrets/{NAME}-node")["data"], certificate)
        refused("--set confirmRevision=3", namespace.helm, "upgrade", {"confirmRevision": 2})


def released_chart_upgrades_with_every_source_of_certificates() -> None:
    sources = [
        {"source": "none"},
        {"source": "secret", "secret": {"name": f"{NAME}-node"}},
        {"source": "certManager", "certManager": {"issuerRef": {"name": "ca"}}},
    ]
    for number, tls in enumerate(sources):
        namespace = Namespace(f"released{number}")
        namespace.define_custom_resources()
        namespace.helm("install", {"tls": tls}, chart=released_chart())
        refused('tls.source from "', namespace.helm, "upgrade", {}, "--reset-values")
        namespace.helm("upgrade", {"tls": tls})


def time_out_growing(namespace: Namespace) -> None:
    """Leaves a failed revision with five replicas, in a namespace whose pods do not run."""
    refused("UPGRADE FAILED", namespace.helm, "upgrade", {"replicas": 5}, "--wait", "--timeout=3s")
    equal(replicas(namespace), 5)


def replicas(namespace: Namespace) -> int:
    return int(namespace.objects()[f"StatefulSet/{NAME}"]["spec"]["replicas"])


CASES = [
    confirmation_of_shrinking_counts_once,
    reused_values_do_not_shrink_after_a_failed_growth,
    request_for_confirmation_lists_every_risk,
    shrinking_to_one_node_is_refused,
    rollback_does_not_shrink,
    rollback_works_after_a_failed_growth_is_undone,
    new_name_is_refused,
    changes_that_disconnect_the_nodes_need_confirmation,
    released_chart_upgrades_with_every_source_of_certificates,
    upgrade_stops_no_second_pod_while_one_is_down,
    rollout_waits_for_a_pod_that_fails_meanwhile_with_the_feature_gate,
    invalid_setting_changes_nothing,
    invalid_setting_without_hooks_affects_only_the_updated_pod,
    released_chart_upgrades_and_rolls_back,
    released_chart_upgrades_while_a_pod_is_down,
]
