---
# A gale-node that was only just started already has the new configuration. A restart waits until a load balancer
# replies, which may never happen.
- name: Restart gale-node
  ansible.builtin.systemd_service:
    name: gale-node.service
    state: restarted
  timeout: 600
  when: gale_node_before.status.ActiveState | default("inactive") not in ["inactive", "failed"]
  listen: Another version of gale is installed
