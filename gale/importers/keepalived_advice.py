"""Holds the advice for the keywords of keepalived.conf that have no equivalent in gale."""

from gale.importers.checks import WEAKER_CHECK
from gale.importers.model import Advice, Effect, by_keyword
from gale.importers.scheduling import ONE_PACKET

_AGREED = (Effect.NOTHING, "gale decides through Raft which load balancer holds an address")
_ADVICE = by_keyword(
    {
        _AGREED: """state, interface, virtual_router_id, advert_int, authentication, nopreempt, preempt,
            preempt_delay, garp_master_delay, garp_master_repeat, garp_master_refresh, garp_master_refresh_repeat,
            garp_lower_prio_repeat, garp_lower_prio_delay, garp_interval, mcast_src_ip, unicast_src_ip, unicast_peer,
            dont_track_primary, track_interface, lvs_sync_daemon_interface, lvs_sync_daemon, use_vmac, vmac_xmit_base,
            version, accept, native_ipv6, strict_mode, higher_prio_send_advert, check_unicast_src,
            skip_check_adv_addr, garp_group""",
        (Effect.NOTHING, "gale sends no mail: monitoring/ has alert rules for Prometheus"): """notification_email,
            notification_email_from, smtp_server, smtp_connect_timeout, smtp_helo_name, smtp_alert, smtp_alert_vrrp,
            smtp_alert_checker, email_faults, no_email_faults""",
        (Effect.DIFFERS, "gale repeats a failed check after its usual interval"): "delay_before_retry",
        (Effect.DIFFERS, "it belongs to no check that gale runs"): """delay_loop, connect_timeout, nb_get_retry, retry,
            nb_sock_retry, misc_timeout""",
        (Effect.NOTHING, "prefer in [[floating_address]] names the load balancer that holds the address"): "priority",
        (
            Effect.DIFFERS,
            "gale moves addresses only when a load balancer cannot forward",
        ): """vrrp_script,
            track_script, track_file, track_process, vrrp_track_file, vrrp_track_process""",
        (
            Effect.DIFFERS,
            "gale runs no scripts: gale-ctl events --follow shows changes, and Prometheus can alert",
        ): """
            notify, notify_master, notify_backup, notify_fault, notify_stop, notify_up, notify_down, quorum_up,
            quorum_down, notify_master_rx_lower_pri, notify_deleted""",
        (Effect.DIFFERS, "gale serves as long as one node is healthy"): "quorum, hysteresis",
        (Effect.DIFFERS, "gale's affinity works on single addresses, not on networks"): "persistence_granularity",
        (Effect.DIFFERS, "gale does not limit a node's connections: give it a weight"): "uthreshold, lthreshold",
        (Effect.DIFFERS, WEAKER_CHECK): """digest, regex, regex_no_match, regex_options, regex_stack, regex_min_offset,
            regex_max_offset, min_reply_length, max_reply_length, BFD_CHECK, FILE_CHECK""",
        (Effect.DIFFERS, "gale checks from the address that nodes see"): "bindto, bind_port, bind_if, fwmark",
        (Effect.DIFFERS, "any exit code other than 0 fails the check: gale-node has weight_command"): "misc_dynamic",
        (Effect.DIFFERS, "gale runs commands as its own user"): "user",
        (Effect.DIFFERS, "gale's check verifies no certificate, and presents none"): "SSL",
        (Effect.DIFFERS, "gale does not read SIP"): "persistence_engine",
        (Effect.DIFFERS, ONE_PACKET): "ops",
        (Effect.DIFFERS, "gale moves each address separately"): "vrrp_sync_group",
        (Effect.NOTHING, "no imported virtual server uses it"): "virtual_server_group",
        (Effect.DIFFERS, "gale does not do this: keep keepalived for it"): """virtual_routes, virtual_rules,
            static_routes, static_rules, static_ipaddress, bfd_instance, local_address_group""",
        (Effect.NOTHING, "gale needs no such setting"): """global_defs, router_id, lvs_id, enable_script_security,
            script_user, alpha, omega, ha_suspend, hashed, nat_mask, ip_family, http_protocol, snmp_name,
            warmup, log_all_failures, fast_recovery""",
    }
)


def keepalived_advice(keyword: str) -> Advice | None:
    if keyword in _ADVICE:
        return _ADVICE[keyword]
    return _AGREED if keyword.startswith("vrrp_") else None
