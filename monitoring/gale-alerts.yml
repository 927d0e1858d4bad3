# These are gale's alert rules for Prometheus. docs/MONITORING.md says how to load them.
#
# Scrape at least every 30 seconds. The name of the load balancers' job must begin with "gale", and that of the nodes'
# job with "gale-node".
#
# The severity "critical" means that clients are failing, or soon will be. "warning" means that clients are still served,
# but redundancy is lost. "info" needs no immediate action. The annotation "runbook" names the section of the manual that
# says what to do. The Debian package installs the manual in /usr/share/doc/gale.
groups:
  - name: gale
    rules:
      - alert: GaleLoadBalancerDown
        expr: up{job=~"gale.*", job!~"gale-(node|kubernetes).*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#gale-lb-does-not-start
          summary: "gale-lb on {{ $labels.instance }} does not respond"
          description: >-
            gale-lb is not running there, or Prometheus cannot reach it. Its BPF programs keep forwarding by the last
            known state, but no longer react to changes of nodes. On that machine, run "systemctl status gale-lb" and
            "journalctl -u gale-lb".

      - alert: GaleNotReady
        expr: gale_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/MONITORING.md#health
          summary: "{{ $labels.instance }} is not ready for client traffic"
          description: >-
            Its /readyz gives the reason. Do not send clients there until it is ready.

      - alert: GaleNoQuorum
        expr: gale_raft_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#no-quorum
          summary: "{{ $labels.instance }} has no quorum"
          description: >-
            It cannot reach a majority of the load balancers, so it refuses operators' changes. Forwarding and health
            checks continue. Start the missing load balancers, or repair the private network.

      - alert: GalePeerLost
        expr: gale_raft_peer_connected == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#no-quorum
          summary: "{{ $labels.instance }} has lost contact with {{ $labels.load_balancer }}"
          description: >-
            The cluster can now tolerate one failure fewer. If only one of the two load balancers reports this, a
            firewall lets TCP or UDP through to the Raft port in one direction only.

      - alert: GaleAddressWithoutHolder
        expr: max by (job, address) (gale_address_held) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#nobody-answers-for-a-floating-address
          summary: "No load balancer answers for {{ $labels.address }}"
          description: >-
            Clients of this floating address get no answer. Run "gale-ctl address list" and "gale-ctl events" to see why
            no load balancer can hold it.

      - alert: GaleRoutesWithdrawn
        expr: max by (job) (gale_routes_announced) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/BGP.md#the-status
          summary: "No load balancer announces all routed addresses"
          description: >-
            Run "gale-ctl status" to see why.

      - alert: GaleRoutesUnused
        expr: gale_routed_clients == 0 and on (job) sum by (job) (gale_routed_clients) >= 100
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook: docs/BGP.md#the-status
          summary: "Routers send no clients to {{ $labels.instance }}"
          description: >-
            The other load balancers get many. Check its routing daemon.

      - alert: GaleFlowsBehind
        expr: max by (job, peer) (gale_flows_behind) > 0
        for: 10s
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#flows-are-not-replicated
          summary: "The replication of flows to {{ $labels.peer }} is behind"
          description: >-
            If the active load balancer dies now, the connections that have not been replicated may break. Run
            "gale-ctl address list" to see the delay.

      - alert: GaleServiceWithoutNodes
        expr: min by (job, service) (gale_service_nodes) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
          summary: "The service {{ $labels.service }} has no healthy node"
          description: >-
            At least one load balancer refuses the new clients of this service. Run "gale-ctl node list" to see
            why each node gets no traffic.

      - alert: GaleServiceUnanswered
        expr: gale_service_unanswered{cause!~"unconfirmed|silent_udp"} == 1
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#new-flows-get-no-answer
          summary: "New clients of {{ $labels.service }} get no answer through {{ $labels.instance }} ({{ $labels.cause }})"
          description: >-
            Run "gale-ctl status" to see the most likely cause.

      - alert: GaleServiceSeemsUnanswered
        expr: gale_service_unanswered{cause=~"unconfirmed|silent_udp"} == 1
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#new-flows-get-no-answer
          summary: "No new flow of {{ $labels.service }} seems to succeed through {{ $labels.instance }} ({{ $labels.cause }})"
          description: >-
            Port scans and forged packets look the same while the service has no real clients. Try the service from a
            client.

      - alert: GaleServiceLosesFlows
        expr: gale_service_lost_flows_ratio > 0
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#some-flows-fail
          summary: "The service {{ $labels.service }} loses flows at {{ $labels.instance }} ({{ $labels.cause }})"
          description: >-
            Run "gale-ctl status" to see the member and the remedy.

      - alert: GaleCapacityLow
        expr: gale_capacity_low == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#ports-or-the-table-are-running-out
          summary: "{{ $labels.instance }} has little room left for new flows ({{ $labels.resource }})"
          description: >-
            Run "gale-ctl status" to see what is running out, and the remedy.

      - alert: GaleSynFlood
        expr: gale_service_syn_flood == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/SECURITY.md#syn-floods
          summary: "The service {{ $labels.service }} is under a SYN flood at {{ $labels.instance }}"
          description: >-
            gale answers handshakes with SYN cookies, so the forged SYNs reach no server. Watch the load of the load
            balancer's processors and of its link.

      - alert: GaleHalfOfNodesOut
        expr: >-
          max by (job) (sum by (job, instance) (gale_nodes{phase=~"failed|banned"}))
          > max by (job) (gale_nodes{phase="routing"})
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
          summary: "More nodes are failed or banned than are healthy"
          description: >-
            The remaining nodes carry more than twice their usual load. If the others failed at the same time, look for
            something that they share, such as a switch, a database or an upgrade.

      - alert: GaleNodesFailed
        expr: max by (job, phase) (gale_nodes{phase=~"failed|banned"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
          summary: "{{ $value }} nodes are {{ $labels.phase }}"
          description: >-
            Run "gale-ctl node list" to see which nodes, and why. Remove a node that is gone for good with "gale-ctl
            node remove NODE".

      - alert: GaleMemberFailed
        # This rule has no `for`, because its timer would restart whenever the label `reason` changes.
        expr: >-
          max by (job, service, member, reason) (gale_member_failed)
          and on (job, service, member) max by (job, service, member) (gale_member_failed offset 2m)
          and on (job, service, member) max by (job, service, member) (gale_member_failed offset 1m)
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-member-has-failed
          summary: "The member {{ $labels.member }} of {{ $labels.service }} has failed: {{ $labels.reason }}"
          description: >-
            It gets no new flows. Run "gale-ctl service show {{ $labels.service }}" to see the full reason.

      - alert: GaleViewNotInKernel
        expr: gale_committed_generation - gale_generation > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#kernel-state-was-repaired
          summary: "The kernel of {{ $labels.instance }} does not have the committed state"
          description: >-
            This load balancer may be sending packets to nodes that are gone. The log of gale-lb says what the kernel
            refused, and "gale-ctl dataplane verify" lists the differences.

      - alert: GaleDiskUnwritable
        expr: gale_trouble{part="disk"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-full
          summary: "{{ $labels.instance }} cannot write to its state directory"
          description: >-
            It keeps forwarding, but may miss configuration changes, bans and node failures. Run "gale-ctl status" to
            see the file and the error.

      - alert: GaleStateDiverged
        expr: gale_trouble{part="diverged"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/RECOVERY.md#a-replica-has-diverged
          summary: "The state of {{ $labels.instance }} differs from that of other load balancers"
          description: >-
            It may be serving different services than they do, and it has not been able to recover by itself. Run
            "gale-ctl status" to see what differs.

      - alert: GaleStateReplaced
        expr: gale_trouble{part="replaced_state"} == 1
        labels: { severity: warning }
        annotations:
          runbook: docs/RECOVERY.md#a-replica-has-diverged
          summary: "{{ $labels.instance }} had diverged, and has copied the state of the majority"
          description: >-
            Its former state may contain changes that the cluster has lost. Run "gale-ctl status" to find the backup of
            that state, and review it.

      - alert: GaleTrouble
        expr: gale_trouble{part!~"consensus|answers|lost flows|disk|diverged|replaced_state"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/reference/problems.md
          summary: "gale-lb on {{ $labels.instance }} has a problem with {{ $labels.part }}"
          description: >-
            Run "gale-ctl status" to see the reason.

      - alert: GaleKernelMended
        expr: increase(gale_dataplane_mended_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#kernel-state-was-repaired
          summary: "Another program has changed the BPF maps or programs on {{ $labels.instance }}"
          description: >-
            gale-lb has repaired them. Find that program, so that it does not happen again.

      - alert: GaleConfigurationDiffers
        expr: max by (job, load_balancer) (gale_configuration_differs) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-load-balancer-is-ignored
          summary: "The configuration of {{ $labels.load_balancer }} differs from that of the cluster"
          description: >-
            Run "gale-ctl config diff" to see which keys differ.

      - alert: GaleLoadBalancerIgnored
        expr: max by (job, load_balancer) (gale_load_balancer_ignored) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-load-balancer-is-ignored
          summary: "The other load balancers ignore {{ $labels.load_balancer }}"
          description: >-
            Its configuration differs, and enforce_single_configuration is on. Its health reports do not count, and it
            does not follow the decisions of the cluster. Run "gale-ctl config diff" to see which keys differ.

      - alert: GalePacketsDropped
        expr: >-
          sum by (job, instance, verdict) (rate(gale_packets_total{action="drop", verdict!~"banned|denied"}[5m])) > 10
          and on (job, instance, verdict)
          sum by (job, instance, verdict) (rate(gale_packets_total{action="drop"}[5m]))
          / on (job, instance) group_left ()
          sum by (job, instance) (rate(gale_packets_total{action=~"drop|redirect"}[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/reference/verdicts.md#dropped
          summary: '{{ $labels.instance }} drops {{ $value | printf "%.0f" }} packets a second as {{ $labels.verdict }}'
          description: >-
            That is more than one percent of its traffic. Run "gale-ctl counters" to see what this verdict means, and
            "gale-ctl explain CLIENT ADDRESS:PORT" to follow a particular packet.

      - alert: GaleCertificateExpires
        expr: gale_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          runbook: docs/SECURITY.md#renewing
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Issue a new one with "gale-ctl tls issue ROLE NAME". gale picks it up without a restart.

      - alert: GaleCertificateExpired
        expr: gale_certificate_expiry_timestamp_seconds - time() < 86400
        labels: { severity: critical }
        annotations:
          runbook: docs/SECURITY.md#renewing
          summary: "The certificate of {{ $labels.instance }} expires within a day, or has expired"
          description: >-
            Once it has expired, this machine can no longer talk to the rest of the cluster. Renew it now.

      - alert: GaleRestarts
        expr: changes(process_start_time_seconds{job=~"gale.*"}[1h]) > 3
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#gale-lb-does-not-start
          summary: "{{ $labels.instance }} has restarted {{ $value }} times within an hour"
          description: >-
            Run "journalctl -u gale-lb", or "journalctl -u gale-node" on a node, to see why it stopped. A load balancer
            keeps forwarding between restarts.

      - alert: GaleFewOpenFilesLeft
        expr: process_open_fds{job=~"gale.*", job!~"gale-node.*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/SECURITY.md#rate-limits
          summary: "gale-lb on {{ $labels.instance }} is close to its limit of open files"
          description: >-
            Every node needs open files on each load balancer. Raise LimitNOFILE in the systemd unit, and look for
            unexpected clients in the log.

      - alert: GaleStrangers
        expr: sum by (job, instance, port) (rate(gale_refused_total[10m])) > 1
        for: 10m
        labels: { severity: info }
        annotations:
          runbook: docs/SECURITY.md#rate-limits
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} connections a second on its {{ $labels.port }} port"
          description: >-
            Somebody is connecting without a valid certificate, from a wrong address, or too often. The log of gale-lb
            names the sources and the reasons.

      - alert: GaleVersionsDiffer
        expr: count by (job) (count by (job, version) (gale_build_info)) > 1
        for: 1h
        labels: { severity: info }
        annotations:
          runbook: docs/UPGRADING.md
          summary: "{{ $value }} different versions of gale are running in {{ $labels.job }}"
          description: >-
            An upgrade was started more than an hour ago, and has not been finished.

      - alert: GaleNodeSilent
        expr: up{job=~"gale-node.*"} == 0
        for: 5m
        labels: { severity: info }
        annotations:
          runbook: docs/MONITORING.md#node-metrics
          summary: "gale-node on {{ $labels.instance }} does not respond"
          description: >-
            gale-node is not running there, or Prometheus cannot reach it. Run "gale-ctl node list" to see whether the
            node still gets traffic. On the node, run "systemctl status gale-node" and "journalctl -u gale-node".

      - alert: GaleChecksUnanswered
        expr: count by (job, load_balancer) (gale_load_balancer_answers == 0) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
          summary: "{{ $value }} nodes get no reply from {{ $labels.load_balancer }}"
          description: >-
            Either gale-lb is not running there, or the nodes cannot reach its node_port, or the certificates do not
            match. The log of gale-node says which. A node fails if a majority of the load balancers does not hear it.

      - alert: GaleNodeNotPrepared
        expr: min by (job, instance) (gale_prepared) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/NODES.md#problems
          summary: "{{ $labels.instance }} is not prepared for direct server return"
          description: >-
            gale-node could not make the changes that modes l2 and l3 need on this machine, so the node gets no traffic.
            Its /readyz and its log give the reason.

      - alert: GaleChecksRefused
        expr: sum by (job, instance) (rate(gale_check_refusals_total[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
          summary: "The load balancers refuse the heartbeats of {{ $labels.instance }}"
          description: >-
            The node is banned, or another node has its name or address. The log of gale-node says which.

      - alert: GaleProbesFail
        expr: >-
          sum by (job, instance) (rate(gale_probes_total{result="failed"}[10m]))
          / sum by (job, instance) (rate(gale_probes_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/NODES.md#the-health-probe
          summary: "{{ $value | humanizePercentage }} of the health probes on {{ $labels.instance }} fail"
          description: >-
            By default, two failed probes in a row remove the node. Either the server is overloaded, or health.timeout
            in node.toml is too short. The metric gale_probe_seconds_total shows how long the probes take.

      - alert: GaleKubernetesStale
        expr: gale_kubernetes_synced == 0 or up{job=~"gale-kubernetes.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/KUBERNETES.md#problems
          summary: "gale-kubernetes on {{ $labels.instance }} is not in sync with its Kubernetes cluster"
          description: >-
            Services do not change unless another instance takes over. Its /readyz and its log give the reason.

      - alert: GaleKubernetesServicesRefused
        expr: sum by (job) (gale_kubernetes_services{reason=~"Refused|NoNodes|Unreachable"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/KUBERNETES.md#problems
          summary: "{{ $value }} Kubernetes Services are not served as requested"
          description: >-
            Their Events, their condition gale/Served and the log of gale-kubernetes give the reason.
