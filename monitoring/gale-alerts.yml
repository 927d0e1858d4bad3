# What is worth waking somebody for, and what can wait until morning: alert rules for Prometheus.
# docs/MONITORING.md says how to load them. Scrape every 30 seconds or more often: load balancers as a job whose name begins
# with "gale", nodes, if they show themselves, as one whose name begins with "gale-node".
# runbook: the section of gale's documentation that says what to do (make docs; in the repository, the file).
# critical: clients are turned away, or soon will be. warning: nobody is yet, but what keeps it so is lost. info: know it.
groups:
  - name: gale
    rules:
      - alert: GaleLoadBalancerDown
        expr: up{job=~"gale.*", job!~"gale-(node|kubernetes).*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#gale-lb-does-not-start
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            gale-lb does not run there, or cannot be reached. Its programs go on forwarding by what was last committed,
            and follow no change of nodes any more. On it: systemctl status gale-lb; journalctl -u gale-lb.

      - alert: GaleNotReady
        expr: gale_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/MONITORING.md#health
          summary: "{{ $labels.instance }} is not fit for clients' traffic"
          description: >-
            It has not caught up with the log, its programs are not attached, the kernel does not take what is
            committed, or the others ignore it. Its /readyz says which. Send no clients there.

      - alert: GaleNoQuorum
        expr: gale_raft_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#no-quorum
          summary: "{{ $labels.instance }} has no quorum"
          description: >-
            It hears no majority: nothing can be decided. Forwarding goes on by the last committed view, less the nodes
            that are silent to it. Bring load balancers back until a majority runs, or mend the private network.

      - alert: GalePeerLost
        expr: gale_raft_peer_connected == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#no-quorum
          summary: "{{ $labels.instance }} does not hear {{ $labels.load_balancer }}"
          description: >-
            One load balancer less that may be lost. When only one of two says so, UDP or TCP on the Raft port is let
            through in one direction only.

      - alert: GaleAddressWithoutHolder
        expr: max by (job, address) (gale_address_held) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#nobody-answers-for-a-floating-address
          summary: "no load balancer answers for {{ $labels.address }}"
          description: >-
            Clients of this floating address get no answer. gale-ctl address list and gale-ctl events say why no load
            balancer can hold it.

      - alert: GaleFlowsBehind
        expr: max by (job, peer) (gale_flows_behind) > 0
        for: 10s
        labels: { severity: warning }
        annotations:
          runbook: docs/GALE-CTL.md#address-list
          summary: "{{ $labels.peer }} does not know all flows of the floating addresses"
          description: >-
            If their holder dies now, the connections that this load balancer has not been told of may break. It is
            overloaded, or the private network is.

      - alert: GaleServiceWithoutNodes
        expr: min by (job, service) (gale_service_nodes) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-is-not-admitted
          summary: "no node takes new flows of {{ $labels.service }}"
          description: >-
            New clients of this service are turned away, at one load balancer at least. gale-ctl node list says of each
            node why it does not route.

      - alert: GaleServiceUnanswered
        expr: gale_service_unanswered{cause!~"unconfirmed|silent_udp"} == 1
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#new-flows-get-no-answer
          summary: "new clients of {{ $labels.service }} get no answer through {{ $labels.instance }}: {{ $labels.cause }}"
          description: "gale-ctl cluster status and the log of gale-lb name the likeliest cause."

      - alert: GaleServiceSeemsUnanswered
        expr: gale_service_unanswered{cause=~"unconfirmed|silent_udp"} == 1
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#new-flows-get-no-answer
          summary: "no new flow of {{ $labels.service }} succeeds through {{ $labels.instance }}: {{ $labels.cause }}"
          description: "Scans and forged packets look the same while the service has no other clients. Try it from a client."

      - alert: GaleHalfOfNodesOut
        expr: >-
          max by (job) (sum by (job, instance) (gale_nodes{phase=~"failed|banned"}))
          > max by (job) (gale_nodes{phase="routing"})
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-is-not-admitted
          summary: "more nodes have failed than route"
          description: >-
            What is left carries more than twice its usual load. If they failed at once, look at what they share: a
            switch, an upgrade, what they all depend on.

      - alert: GaleNodesFailed
        expr: max by (job, phase) (gale_nodes{phase=~"failed|banned"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-is-not-admitted
          summary: "{{ $value }} nodes are {{ $labels.phase }}"
          description: >-
            gale-ctl node list shows which, and why. Nodes that are gone for good may be stopped, so that they
            say goodbye.

      - alert: GaleMemberFailed
        # The reason may change while the member stays out, and that must not begin the wait anew.
        expr: >-
          max by (job, service, member, reason) (gale_member_failed)
          and on (job, service, member) max by (job, service, member) (gale_member_failed offset 2m)
          and on (job, service, member) max by (job, service, member) (gale_member_failed offset 1m)
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-member-has-failed
          summary: "member {{ $labels.member }} of {{ $labels.service }} has failed: {{ $labels.reason }}"
          description: "It gets no new flows. gale-ctl service show {{ $labels.service }} has the whole reason."

      - alert: GaleViewNotInKernel
        expr: gale_committed_generation - gale_generation > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#kernel-state-was-repaired
          summary: "the kernel of {{ $labels.instance }} is behind what is committed"
          description: >-
            Packets may go there to nodes that are gone. The log of gale-lb says what the kernel refused; "gale-ctl
            dataplane verify" compares the two.

      - alert: GaleDiskUnwritable
        expr: gale_trouble{part="disk"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#the-disk-is-full
          summary: "{{ $labels.instance }} cannot write its state directory"
          description: >-
            It goes on forwarding, but may miss changes, bans and failed nodes. gale-ctl cluster status names the file
            and the error.

      - alert: GaleStateDiverged
        expr: gale_trouble{part="diverged"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/BACKUP.md#a-replica-has-diverged
          summary: "The state of {{ $labels.instance }} differs from that of other load balancers"
          description: >-
            It may serve other services than they do, and it has not been able to recover by itself. gale-ctl cluster
            status says what differs.

      - alert: GaleStateReplaced
        expr: gale_trouble{part="replaced_state"} == 1
        labels: { severity: warning }
        annotations:
          runbook: docs/BACKUP.md#a-replica-has-diverged
          summary: "{{ $labels.instance }} had diverged, and has taken the state of the majority"
          description: >-
            Its former state may have changes that the cluster has lost. gale-ctl cluster status names the backup of it.

      - alert: GaleTrouble
        expr: gale_trouble{part!~"consensus|answers|disk|diverged|replaced_state"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-part-of-gale-lb-has-a-problem
          summary: "{{ $labels.instance }}: {{ $labels.part }} cannot do its work"
          description: "The log of gale-lb says why, in one line; gale-ctl cluster status too."

      - alert: GaleKernelMended
        expr: increase(gale_dataplane_mended_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#kernel-state-was-repaired
          summary: "the kernel of {{ $labels.instance }} held what gale has not written"
          description: >-
            It has been mended. Somebody, or another program, changes gale's maps or programs: bpftool, ip link, a
            network manager, another agent that attaches XDP.

      - alert: GaleConfigurationDiffers
        expr: max by (job, load_balancer) (gale_configuration_differs) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-load-balancer-is-ignored
          summary: "{{ $labels.load_balancer }} is configured otherwise than the reference"
          description: "gale-ctl config diff shows in which keys."

      - alert: GaleLoadBalancerIgnored
        expr: max by (job, load_balancer) (gale_load_balancer_ignored) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-load-balancer-is-ignored
          summary: "{{ $labels.load_balancer }} is ignored by the others"
          description: >-
            Its configuration differs and enforce_single_configuration is on: its reports do not count and it follows no
            decision. gale-ctl config diff shows in which keys.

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
          runbook: docs/VERDICTS.md#dropped
          summary: '{{ $labels.instance }} drops {{ $value | printf "%.0f" }} packets a second: {{ $labels.verdict }}'
          description: >-
            More than one of a hundred. gale-ctl counters says what the verdict means, gale-ctl explain what becomes of a
            certain packet and why.

      - alert: GaleCertificateExpires
        expr: gale_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          runbook: docs/SECURITY.md#renewing
          summary: "the certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "gale-ctl tls issue makes a new one; it is taken without a restart."

      - alert: GaleCertificateExpired
        expr: gale_certificate_expiry_timestamp_seconds - time() < 86400
        labels: { severity: critical }
        annotations:
          runbook: docs/SECURITY.md#renewing
          summary: "the certificate of {{ $labels.instance }} ends within a day, or has ended"
          description: "Once it has, a load balancer hears nobody any more, and a node is heard by none."

      - alert: GaleRestarts
        expr: changes(process_start_time_seconds{job=~"gale.*"}[1h]) > 3
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#gale-lb-does-not-start
          summary: "{{ $labels.instance }} has started {{ $value }} times within an hour"
          description: >-
            journalctl -u gale-lb says what ended it, of a node -u gale-node. The programs of gale-lb go on forwarding in
            between.

      - alert: GaleFewOpenFilesLeft
        expr: process_open_fds{job=~"gale.*", job!~"gale-node.*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/SECURITY.md#limits
          summary: "gale-lb of {{ $labels.instance }} has most of its files open"
          description: "Each node holds one. Raise LimitNOFILE of its unit, and look for strangers in its log."

      - alert: GaleStrangers
        expr: sum by (job, instance, port) (rate(gale_refused_total[10m])) > 1
        for: 10m
        labels: { severity: info }
        annotations:
          runbook: docs/SECURITY.md#limits
          summary: "{{ $labels.instance }} turns away {{ $value | humanize }} connections a second at {{ $labels.port }}"
          description: >-
            Somebody without a certificate or the right address, or too fast. The log of gale-lb names sources and
            reasons.

      - alert: GaleVersionsDiffer
        expr: count by (job) (count by (job, version) (gale_build_info)) > 1
        for: 1h
        labels: { severity: info }
        annotations:
          runbook: docs/UPGRADING.md
          summary: "{{ $value }} versions of gale run in {{ $labels.job }}"
          description: "An upgrade was begun and not ended."

      - alert: GaleNodeSilent
        expr: up{job=~"gale-node.*"} == 0
        for: 5m
        labels: { severity: info }
        annotations:
          runbook: docs/MONITORING.md#node-metrics
          summary: "gale-node of {{ $labels.instance }} does not answer"
          description: >-
            It does not run there, or cannot be reached. Whether the node routes is what the load balancers say of it:
            gale-ctl node list. On it: systemctl status gale-node; journalctl -u gale-node.

      - alert: GaleChecksUnanswered
        expr: count by (job, load_balancer) (gale_load_balancer_answers == 0) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-is-not-admitted
          summary: "{{ $value }} nodes get no answer from {{ $labels.load_balancer }}"
          description: >-
            gale-lb does not run there, or they do not reach its node_port, or their certificates are not for it. The log
            of gale-node says which. A node that a majority of the load balancers does not hear is taken out.

      - alert: GaleNodeNotPrepared
        expr: min by (job, instance) (gale_prepared) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/NODES.md#problems
          summary: "{{ $labels.instance }} is not fit for what load balancers listen for"
          description: >-
            Modes l2 and l3 need changes on the node that gale-node could not make, so that it does not serve. Its
            /readyz and its log say why, docs/NODES.md what is needed.

      - alert: GaleChecksRefused
        expr: sum by (job, instance) (rate(gale_check_refusals_total[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/TROUBLESHOOTING.md#a-node-is-not-admitted
          summary: "the checks of {{ $labels.instance }} are refused"
          description: >-
            The node is banned, or its name or its address is another node's. The log of gale-node says which.

      - alert: GaleProbesFail
        expr: >-
          sum by (job, instance) (rate(gale_probes_total{result="failed"}[10m]))
          / sum by (job, instance) (rate(gale_probes_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/NODES.md#service-requirements
          summary: "{{ $value | humanizePercentage }} of the probes of {{ $labels.instance }}'s service fail"
          description: >-
            Two in a row take the node out. The service is overloaded, or health.timeout in node.toml is too short for it:
            gale_probe_seconds_total shows how long probes take.

      - alert: GaleKubernetesStale
        expr: gale_kubernetes_synced == 0 or up{job=~"gale-kubernetes.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/KUBERNETES.md#problems
          summary: "gale-kubernetes of {{ $labels.instance }} does not follow its cluster"
          description: Services stay as they are unless another instance writes. Its /readyz and its log say why.

      - alert: GaleKubernetesServicesRefused
        expr: sum by (job) (gale_kubernetes_services{reason=~"Refused|NoNodes|Unreachable"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/KUBERNETES.md#problems
          summary: "{{ $value }} Kubernetes Services are not served as they ask"
          description: Their Events, their condition gale/Served and the log of gale-kubernetes say why.
