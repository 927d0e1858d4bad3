"""Holds the advice for the keywords of keepalived.conf that have no equivalent in gale."""

from gale.importers.checks import WEAKER_CHECK
from gale.importers.model import Advice, Effect, by_keyword
from gale.importers.scheduling import LOWER_THRESHOLD, ONE_PACKET

KEEP_KEEPALIVED = "gale does not do this: keep keepalived for it"
_AGREED = (Effect.NOTHING, "gale decides through Raft which load balancer holds an address")
_ADVICE = by_keyword(
    {
        _AGREED: """state, interface, virtual_router_id, advert_int, authentication, nopreempt, preempt,
            preempt_delay, garp_master_delay, garp_master_repeat, garp_master_refresh, garp_master_refresh_repeat,
            garp_lower_prio_repeat, garp_lower_prio_delay, garp_interval, mcast_src_ip, unicast_src_ip, unicast_peer,
            dont_track_primary, lvs_sync_daemon_interface, lvs_sync_daemon, use_vmac, vmac_xmit_base,
            version, accept, native_ipv6, strict_mode, higher_prio_send_advert, check_unicast_src,
            skip_check_adv_addr, garp_group, unicast_ttl, mcast_dst_ip, lower_prio_no_advert, down_timer_adverts,
            promote_secondaries, linkbeat_use_polling, debug""",
        (Effect.NOTHING, "gale sends no mail: monitoring/ has alert rules for Prometheus"): """notification_email,
            notification_email_from, smtp_server, smtp_connect_timeout, smtp_helo_name, smtp_alert, smtp_alert_vrrp,
            smtp_alert_checker, email_faults, no_email_faults""",
        (Effect.DIFFERS, "gale repeats a failed check after its usual interval"): "delay_before_retry",
        (Effect.DIFFERS, "it belongs to no check that gale runs"): """delay_loop, connect_timeout, nb_get_retry, retry,
            nb_sock_retry, misc_timeout""",
        (Effect.NOTHING, "prefer in [[floating_address]] names the load balancer that holds the address"): "priority",
        (Effect.NOTHING, "no instance tracks it"): "vrrp_script, vrrp_track_process",
        (Effect.NOTHING, "gale's check counts as failed until it has passed"): "init_fail",
        (Effect.DIFFERS, "gale does not watch this: test it with a command in [local_check]"): """track_file,
            vrrp_track_file, track_bfd""",
        (Effect.DIFFERS, "gale watches only the private interface and those of its addresses"): "track_interface",
        (
            Effect.DIFFERS,
            "gale runs no script for this: gale-ctl events --follow shows changes, and Prometheus can alert",
        ): """notify_up, notify_down, quorum_up, quorum_down, notify_master_rx_lower_pri, notify_deleted,
            notify_priority_changes, vrrp_notify_priority_changes, notify_fifo, notify_fifo_script, vrrp_notify_fifo,
            vrrp_notify_fifo_script, lvs_notify_fifo, lvs_notify_fifo_script""",
        (Effect.DIFFERS, "gale runs no such script: add it to gale-lb.service with systemctl edit"): """startup_script,
            startup_script_timeout, shutdown_script, shutdown_script_timeout""",
        (Effect.DIFFERS, "programs on the active machine can always be reached at a floating address"): "no_accept",
        (Effect.DIFFERS, "gale serves as long as one node is healthy"): "quorum, hysteresis",
        (Effect.DIFFERS, "gale's affinity works on single addresses, not on networks"): "persistence_granularity",
        (Effect.DIFFERS, LOWER_THRESHOLD): "lthreshold",
        (Effect.DIFFERS, WEAKER_CHECK): """digest, regex, regex_no_match, regex_options, regex_stack, regex_min_offset,
            regex_max_offset, min_reply_length, max_reply_length, BFD_CHECK, FILE_CHECK""",
        (Effect.DIFFERS, "gale checks from the address that nodes see"): "bindto, bind_port, bind_if, fwmark",
        (Effect.DIFFERS, "any exit code other than 0 fails the check: gale-node has weight_command"): "misc_dynamic",
        (Effect.DIFFERS, "gale runs commands as its own user"): "user",
        (Effect.DIFFERS, "gale's check verifies no certificate, and presents none"): "SSL",
        (Effect.DIFFERS, "gale does not read SIP"): "persistence_engine",
        (Effect.DIFFERS, ONE_PACKET): "ops",
        (Effect.NOTHING, "no imported virtual server uses it"): "virtual_server_group",
        (Effect.DIFFERS, KEEP_KEEPALIVED): """virtual_routes, virtual_rules,
            static_routes, static_rules, static_ipaddress, bfd_instance, local_address_group""",
        (Effect.NOTHING, "gale needs no such setting"): """global_defs, router_id, lvs_id, enable_script_security,
            script_user, alpha, omega, ha_suspend, hashed, nat_mask, ip_family, http_protocol, snmp_name,
            warmup, log_all_failures, fast_recovery, max_auto_priority, dynamic_interfaces, process_names""",
    }
)
KEYWORDS_WITH_ADVICE = frozenset(_ADVICE)


def keepalived_advice(keyword: str) -> Advice | None:
    if keyword in _ADVICE:
        return _ADVICE[keyword]
    return _AGREED if keyword.startswith("vrrp_") else None
