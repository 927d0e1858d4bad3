---
- name: Wait for the whole cluster
  block:
    - name: Poll until every load balancer is the leader or a follower
      ansible.builtin.command:
        argv:
          - gale-ctl
          - cluster
          - status
          - --output=json
          - --server=127.0.0.1:5555
          - --ca=/etc/gale/tls/ca.crt
          - --cert=/etc/gale/tls/machine.crt
          - --key=/etc/gale/tls/machine.key
      register: gale_lb_status
      changed_when: false
      until:
        - gale_lb_status.rc == 0
        - (gale_lb_status.stdout | from_json).load_balancers | map(attribute="role") | sort | join(" ") ==
          "follower " * (groups["load_balancers"] | length - 1) ~ "leader"
      retries: 90
      delay: 2
  rescue:
    - name: Report why the cluster is incomplete
      ansible.builtin.fail:
        msg: >-
          The cluster is not whole:
          {{ gale_lb_status.stdout | default(gale_lb_status.msg) }}{{ gale_lb_status.stderr | default("") }}
