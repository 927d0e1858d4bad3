# These tests show when each alert fires, and when it does not. Run: promtool test rules monitoring/gale-alerts-test.yml
rule_files: [gale-alerts.yml]
evaluation_interval: 30s

tests:
  - name: three healthy load balancers, one of them upgraded, with the usual refusals and drops
    interval: 30s
    input_series:
      - { series: 'up{job="gale",instance="a"}', values: "1x200" }
      - { series: 'gale_ready{job="gale",instance="a"}', values: "0 1x200" }
      - { series: 'gale_raft_quorum{job="gale",instance="a"}', values: "1x20 0 1x180" }
      - { series: 'gale_raft_peer_connected{job="gale",instance="a",load_balancer="b"}', values: "1x20 0 1x180" }
      - { series: 'gale_service_nodes{job="gale",instance="a",service="web"}', values: "9x200" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="routing"}', values: "9x200" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="failed"}', values: "0x20 1x10 0x170" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="banned"}', values: "0x200" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="left"}', values: "50x200" }
      - series: 'gale_member_failed{job="gale",instance="a",service="web",member="w",reason="connection refused"}'
        values: "_x20 1 1 stale"
      - { series: 'gale_generation{job="gale",instance="a"}', values: "7x20 8x180" }
      - { series: 'gale_committed_generation{job="gale",instance="a"}', values: "7x19 8x181" }
      - { series: 'gale_trouble{job="gale",instance="a",part="dataplane"}', values: "0x20 1 0x180" }
      - { series: 'gale_trouble{job="gale",instance="a",part="consensus"}', values: "0x20 1 0x180" }
      - { series: 'gale_dataplane_mended_total{job="gale",instance="a"}', values: "3x200" }
      - { series: 'gale_configuration_differs{job="gale",instance="a",load_balancer="b"}', values: "0x20 1x4 0x180" }
      - { series: 'gale_load_balancer_ignored{job="gale",instance="a",load_balancer="b"}', values: "0x200" }
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="forwarded",action="redirect"}', values: "0+300000x200" }
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="malformed",action="drop"}', values: "0+600x200" }
      - { series: 'gale_certificate_expiry_timestamp_seconds{job="gale",instance="a"}', values: "2000000x200" }
      - { series: 'process_start_time_seconds{job="gale",instance="a"}', values: "0x100 3000x100" }
      - { series: 'process_open_fds{job="gale",instance="a"}', values: "100x200" }
      - { series: 'process_max_fds{job="gale",instance="a"}', values: "1024x200" }
      - { series: 'gale_refused_total{job="gale",instance="a",port="raft"}', values: "0+3x200" }
      - { series: 'gale_build_info{job="gale",instance="a",version="1"}', values: "1x50 stale" }
      - { series: 'gale_build_info{job="gale",instance="a",version="2"}', values: "_x50 1x150" }
      - { series: 'gale_build_info{job="gale",instance="b",version="2"}', values: "1x200" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[100m])', eval_time: 95m, exp_samples: [] }

  - name: one load balancer is gone; the others say so
    interval: 30s
    input_series:
      - { series: 'up{job="gale",instance="a"}', values: "1x20" }
      - { series: 'up{job="gale",instance="c"}', values: "1x4 0x20" }
      - { series: 'gale_raft_peer_connected{job="gale",instance="a",load_balancer="c"}', values: "1x4 0x20" }
      - { series: 'gale_raft_quorum{job="gale",instance="a"}', values: "1x20" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m30s, exp_samples: [] }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="GaleLoadBalancerDown",instance="c"}', value: 1 }
          - { labels: '{alertname="GalePeerLost",instance="a"}', value: 1 }

  - name: the quorum is lost, and the part consensus reports it too
    interval: 30s
    input_series:
      - { series: 'gale_raft_quorum{job="gale",instance="a"}', values: "0x20" }
      - { series: 'gale_trouble{job="gale",instance="a",part="consensus"}', values: "1x20" }
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="GaleNoQuorum",severity="critical"}', value: 1 }]

  - name: one load balancer sees no node of a service, the others see some
    interval: 30s
    input_series:
      - { series: 'gale_service_nodes{job="gale",instance="a",service="web"}', values: "2x20" }
      - { series: 'gale_service_nodes{job="gale",instance="b",service="web"}', values: "2 0x20" }
      - { series: 'gale_service_nodes{job="gale",instance="b",service="dns"}', values: "1x20" }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="GaleServiceWithoutNodes",service="web"}', value: 1 }]

  - name: an address moves, and nobody holds another one
    interval: 30s
    input_series:
      - { series: 'gale_address_held{job="gale",instance="a",address="203.0.113.10"}', values: "1x4 0x20" }
      - { series: 'gale_address_held{job="gale",instance="b",address="203.0.113.10"}', values: "0x4 1x20" }
      - { series: 'gale_address_held{job="gale",instance="a",address="203.0.113.11"}', values: "1x4 0x20" }
      - { series: 'gale_address_held{job="gale",instance="b",address="203.0.113.11"}', values: "0x24" }
    promql_expr_test:
      - expr: count by (alertname, address) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="GaleAddressWithoutHolder",address="203.0.113.11"}', value: 1 }]

  - name: with BGP, one site has withdrawn its routes, one has an unused load balancer, and one is quiet
    interval: 30s
    input_series:
      - { series: 'gale_routes_announced{job="down",instance="a"}', values: "1x4 0x60" }
      - { series: 'gale_routes_announced{job="busy",instance="b"}', values: "1x60" }
      - { series: 'gale_routes_announced{job="busy",instance="drained"}', values: "0x60" }
      - { series: 'gale_routed_clients{job="busy",instance="b"}', values: "200x60" }
      - { series: 'gale_routed_clients{job="busy",instance="c"}', values: "0x60" }
      - { series: 'gale_routed_clients{job="quiet",instance="d"}', values: "3x60" }
      - { series: 'gale_routed_clients{job="quiet",instance="e"}', values: "0x60" }
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="GaleRoutesWithdrawn",job="down"}', value: 1 }
          - { labels: '{alertname="GaleRoutesUnused",job="busy",instance="c"}', value: 1 }

  - name: one load balancer starts and receives the flows, and another one stays behind
    interval: 10s
    input_series:
      - { series: 'gale_flows_behind{job="gale",instance="a",peer="192.168.1.3:9090"}', values: "900 0x20" }
      - { series: 'gale_flows_behind{job="gale",instance="a",peer="192.168.1.4:9090"}', values: "0 900x20" }
    promql_expr_test:
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{alertname="GaleFlowsBehind",peer="192.168.1.4:9090"}', value: 1 }]

  - name: a member has failed for changing reasons while its node stays healthy; another one fails briefly
    interval: 30s
    input_series:
      - series: 'gale_member_failed{job="gale",instance="a",service="part",member="w:9999",reason="status 503"}'
        values: "1 1 1 stale"
      - series: 'gale_member_failed{job="gale",instance="a",service="part",member="w:9999",reason="no answer"}'
        values: "_ _ _ 1x20"
      - series: 'gale_member_failed{job="gale",instance="b",service="part",member="w:9999",reason="no answer"}'
        values: "_ _ _ 1x20"
      - series: 'gale_member_failed{job="gale",instance="a",service="web",member="w",reason="connection refused"}'
        values: "_ _ _ 1 1 stale"
    alert_rule_test:
      - alertname: GaleMemberFailed
        eval_time: 90s
        exp_alerts: []
      - alertname: GaleMemberFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale, service: part, member: "w:9999", reason: no answer }
            exp_annotations:
              runbook: docs/TROUBLESHOOTING.md#a-member-has-failed
              summary: "The member w:9999 of part has failed: no answer"
              description: >-
                It gets no new flows. Run "gale-ctl service show part" to see the full reason.

  - name: three of five nodes have failed or are banned
    interval: 30s
    input_series:
      - { series: 'gale_nodes{job="gale",instance="a",phase="routing"}', values: "2x40" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="failed"}', values: "2x40" }
      - { series: 'gale_nodes{job="gale",instance="a",phase="banned"}', values: "1x40" }
      - { series: 'gale_nodes{job="gale",instance="b",phase="routing"}', values: "2x40" }
      - { series: 'gale_nodes{job="gale",instance="b",phase="failed"}', values: "2x40" }
    promql_expr_test:
      - expr: count by (alertname, phase) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="GaleHalfOfNodesOut"}', value: 1 }
          - { labels: '{alertname="GaleNodesFailed",phase="failed"}', value: 1 }
          - { labels: '{alertname="GaleNodesFailed",phase="banned"}', value: 1 }
    alert_rule_test:
      - alertname: GaleNodesFailed
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale, phase: failed }
            exp_annotations:
              runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
              summary: "2 nodes are failed"
              description: >-
                Run "gale-ctl node list" to see which nodes, and why. Remove a node that is gone for good with "gale-ctl
                node remove NODE".
          - exp_labels: { severity: warning, job: gale, phase: banned }
            exp_annotations:
              runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
              summary: "1 nodes are banned"
              description: >-
                Run "gale-ctl node list" to see which nodes, and why. Remove a node that is gone for good with "gale-ctl
                node remove NODE".

  - name: the kernel refuses every write
    interval: 30s
    input_series:
      - { series: 'gale_ready{job="gale",instance="a"}', values: "0x20" }
      - { series: 'gale_generation{job="gale",instance="a"}', values: "7x20" }
      - { series: 'gale_committed_generation{job="gale",instance="a"}', values: "8x20" }
      - { series: 'gale_trouble{job="gale",instance="a",part="dataplane"}', values: "1x20" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="GaleNotReady"}', value: 1 }
          - { labels: '{alertname="GaleViewNotInKernel"}', value: 1 }
          - { labels: '{alertname="GaleTrouble"}', value: 1 }

  - name: one disk stays full; another replica diverges for a while, and is then replaced
    interval: 30s
    input_series:
      - { series: 'gale_trouble{job="gale",instance="a",part="disk"}', values: "0 1x10" }
      - { series: 'gale_trouble{job="gale",instance="b",part="diverged"}', values: "0 1x4 0x5" }
      - { series: 'gale_trouble{job="gale",instance="b",part="replaced_state"}', values: "_x6 1x5" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="GaleDiskUnwritable"}', value: 1 }
          - { labels: '{alertname="GaleStateDiverged"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="GaleDiskUnwritable"}', value: 1 }
          - { labels: '{alertname="GaleStateReplaced"}', value: 1 }

  - name: the nodes of one service do not answer; another service sees only SYNs
    interval: 30s
    input_series:
      - { series: 'gale_service_unanswered{job="gale",instance="a",service="web",cause="silent"}', values: "_ 1x10" }
      - { series: 'gale_service_unanswered{job="gale",instance="a",service="idle",cause="unconfirmed"}', values: "_x4 1x6" }
      - { series: 'gale_trouble{job="gale",instance="a",part="answers"}', values: "0 1x10" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30s
        exp_samples: [{ labels: '{alertname="GaleServiceUnanswered"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="GaleServiceUnanswered"}', value: 1 }
          - { labels: '{alertname="GaleServiceSeemsUnanswered"}', value: 1 }

  - name: the ports of a server become scarce, and then run out
    interval: 30s
    input_series:
      - { series: 'gale_capacity_low{job="gale",instance="a",resource="ports",service="dns"}', values: "1x10" }
      - { series: 'gale_service_lost_flows_ratio{job="gale",instance="a",service="dns",cause="no_port"}', values: "_x4 0.02x6" }
      - { series: 'gale_trouble{job="gale",instance="a",part="lost flows"}', values: "_x4 1x6" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90s
        exp_samples: [{ labels: '{alertname="GaleCapacityLow"}', value: 1 }]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="GaleCapacityLow"}', value: 1 }
          - { labels: '{alertname="GaleServiceLosesFlows"}', value: 1 }

  - name: one service has a short SYN flood, and another a long one
    interval: 30s
    input_series:
      - { series: 'gale_service_syn_flood{job="gale",instance="a",service="mail"}', values: "_ 1 stale" }
      - { series: 'gale_service_syn_flood{job="gale",instance="a",service="web"}', values: "_ 1x10" }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{alertname="GaleSynFlood",service="web"}', value: 1 }]

  - name: another program changes the kernel's maps once
    interval: 30s
    input_series:
      - { series: 'gale_dataplane_mended_total{job="gale",instance="a"}', values: "0x20 1x100" }
    promql_expr_test:
      - { expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="GaleKernelMended"}', value: 1 }]
      - { expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 40m, exp_samples: [] }

  - name: one load balancer is configured differently, and is therefore ignored
    interval: 30s
    input_series:
      - { series: 'gale_configuration_differs{job="gale",instance="a",load_balancer="c"}', values: "1x60" }
      - { series: 'gale_configuration_differs{job="gale",instance="b",load_balancer="c"}', values: "1x60" }
      - { series: 'gale_load_balancer_ignored{job="gale",instance="b",load_balancer="c"}', values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname, load_balancer) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="GaleConfigurationDiffers",load_balancer="c"}', value: 1 }
          - { labels: '{alertname="GaleLoadBalancerIgnored",load_balancer="c"}', value: 1 }

  - name: two of a hundred packets are dropped for one reason, one of a thousand for another
    interval: 30s
    input_series:
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="forwarded",action="redirect"}', values: "0+30000x60" }
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="no_service",action="pass"}', values: "0+9000000x60" }
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="no_node",action="drop"}', values: "0+600x60" }
      - { series: 'gale_packets_total{job="gale",instance="a",verdict="malformed",action="drop"}', values: "0+30x60" }
    alert_rule_test:
      - alertname: GalePacketsDropped
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale, instance: a, verdict: no_node }
            exp_annotations:
              runbook: docs/reference/verdicts.md#dropped
              summary: "a drops 20 packets a second as no_node"
              description: >-
                That is more than one percent of its traffic. Run "gale-ctl counters" to see what this verdict means,
                and "gale-ctl explain CLIENT ADDRESS:PORT" to follow a particular packet.

  - name: one certificate expires in a week, and another has expired
    interval: 30s
    input_series:
      - { series: 'gale_certificate_expiry_timestamp_seconds{job="gale",instance="a"}', values: "605100x20" }
      - { series: 'gale_certificate_expiry_timestamp_seconds{job="gale",instance="b"}', values: "100x20" }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="GaleCertificateExpires",instance="a"}', value: 1 }
          - { labels: '{alertname="GaleCertificateExpires",instance="b"}', value: 1 }
          - { labels: '{alertname="GaleCertificateExpired",instance="b"}', value: 1 }
    alert_rule_test:
      - alertname: GaleCertificateExpires
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale, instance: a }
            exp_annotations:
              runbook: docs/SECURITY.md#renewing
              summary: "The certificate of a expires in 7d 0h 0m 0s"
              description: >-
                Issue a new one with "gale-ctl tls issue ROLE NAME". gale picks it up without a restart.
          - exp_labels: { severity: warning, job: gale, instance: b }
            exp_annotations:
              runbook: docs/SECURITY.md#renewing
              summary: "The certificate of b expires in -3m 20s"
              description: >-
                Issue a new one with "gale-ctl tls issue ROLE NAME". gale picks it up without a restart.

  - name: gale-lb keeps restarting, is short of open files, and refuses many connections
    interval: 30s
    input_series:
      - { series: 'process_start_time_seconds{job="gale",instance="a"}', values: "1x10 2x10 3x10 4x10 5x60" }
      - { series: 'process_start_time_seconds{job="other",instance="o"}', values: "1x10 2x10 3x10 4x10 5x60" }
      - { series: 'process_open_fds{job="gale",instance="a"}', values: "900x100" }
      - { series: 'process_max_fds{job="gale",instance="a"}', values: "1024x100" }
      - { series: 'gale_refused_total{job="gale",instance="a",port="checks"}', values: "0+60x100" }
      - { series: 'gale_refused_total{job="gale",instance="a",port="raft"}', values: "0+3x100" }
    promql_expr_test:
      - expr: count by (alertname, instance, port) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="GaleRestarts",instance="a"}', value: 1 }
          - { labels: '{alertname="GaleFewOpenFilesLeft",instance="a"}', value: 1 }
          - { labels: '{alertname="GaleStrangers",instance="a",port="checks"}', value: 1 }

  - name: an upgrade was started and not finished
    interval: 30s
    input_series:
      - { series: 'gale_build_info{job="gale",instance="a",version="1"}', values: "1x200" }
      - { series: 'gale_build_info{job="gale",instance="b",version="2"}', values: "1x200" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples: [{ labels: '{alertname="GaleVersionsDiffer"}', value: 1 }]

  - name: a healthy node whose load balancers were upgraded one after the other; one probe of twenty fails
    interval: 30s
    input_series:
      - { series: 'up{job="gale-node",instance="n"}', values: "1x200" }
      - { series: 'gale_load_balancer_answers{job="gale-node",instance="n",load_balancer="a"}', values: "1x50 0x2 1x148" }
      - { series: 'gale_load_balancer_answers{job="gale-node",instance="n",load_balancer="b"}', values: "1x60 0x2 1x138" }
      - { series: 'gale_prepared{job="gale-node",instance="n",load_balancer="a"}', values: "0 0 1x198" }
      - { series: 'gale_prepared{job="gale-node",instance="n",load_balancer="b"}', values: "0 0 1x198" }
      - { series: 'gale_check_refusals_total{job="gale-node",instance="n",load_balancer="a"}', values: "0x50 3x150" }
      - { series: 'gale_probes_total{job="gale-node",instance="n",result="passed"}', values: "0+19x200" }
      - { series: 'gale_probes_total{job="gale-node",instance="n",result="failed"}', values: "0+1x200" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[100m])', eval_time: 95m, exp_samples: [] }

  - name: one load balancer answers no node; one node is not prepared, refused, and its service is slow; one is gone
    interval: 30s
    input_series:
      - { series: 'up{job="gale-node",instance="n"}', values: "1x60" }
      - { series: 'up{job="gale-node",instance="gone"}', values: "0x60" }
      - { series: 'gale_load_balancer_answers{job="gale-node",instance="n",load_balancer="a"}', values: "1x60" }
      - { series: 'gale_load_balancer_answers{job="gale-node",instance="n",load_balancer="c"}', values: "0x60" }
      - { series: 'gale_load_balancer_answers{job="gale-node",instance="m",load_balancer="c"}', values: "0x60" }
      - { series: 'gale_prepared{job="gale-node",instance="n",load_balancer="a"}', values: "1x60" }
      - { series: 'gale_prepared{job="gale-node",instance="n",load_balancer="c"}', values: "0x60" }
      - { series: 'gale_check_refusals_total{job="gale-node",instance="n",load_balancer="a"}', values: "0+18x60" }
      - { series: 'gale_probes_total{job="gale-node",instance="n",result="passed"}', values: "0+24x60" }
      - { series: 'gale_probes_total{job="gale-node",instance="n",result="failed"}', values: "0+6x60" }
    promql_expr_test:
      - expr: count by (alertname, instance, load_balancer) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="GaleNodeSilent",instance="gone"}', value: 1 }
          - { labels: '{alertname="GaleChecksUnanswered",load_balancer="c"}', value: 1 }
          - { labels: '{alertname="GaleNodeNotPrepared",instance="n"}', value: 1 }
          - { labels: '{alertname="GaleChecksRefused",instance="n"}', value: 1 }
          - { labels: '{alertname="GaleProbesFail",instance="n"}', value: 1 }
    alert_rule_test:
      - alertname: GaleChecksUnanswered
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale-node, load_balancer: c }
            exp_annotations:
              runbook: docs/TROUBLESHOOTING.md#a-node-gets-no-traffic
              summary: "2 nodes get no reply from c"
              description: >-
                Either gale-lb is not running there, or the nodes cannot reach its node_port, or the certificates do not
                match. The log of gale-node says which. A node fails if a majority of the load balancers does not hear
                it.
      - alertname: GaleProbesFail
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: gale-node, instance: n }
            exp_annotations:
              runbook: docs/NODES.md#the-health-probe
              summary: "20% of the health probes on n fail"
              description: >-
                By default, two failed probes in a row remove the node. Either the server is overloaded, or
                health.timeout in node.toml is too short. The metric gale_probe_seconds_total shows how long the probes
                take.

  - name: Kubernetes
    interval: 1m
    input_series:
      - { series: 'gale_kubernetes_synced{job="gale-kubernetes",instance="a"}', values: 0x10 }
      - { series: 'gale_kubernetes_synced{job="gale-kubernetes",instance="b"}', values: 1x8 0 0 }
      - { series: 'up{job="gale-kubernetes",instance="c"}', values: 0x10 }
      - { series: 'gale_kubernetes_services{job="gale-kubernetes",instance="b",reason="Refused"}', values: 1x10 }
      - { series: 'gale_kubernetes_services{job="gale-kubernetes-2",instance="b",reason="Unreachable"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="GaleKubernetesStale",instance="a"}', value: 1 }
          - { labels: '{alertname="GaleKubernetesStale",instance="c"}', value: 1 }
          - { labels: '{alertname="GaleKubernetesServicesRefused"}', value: 2 }
