# Stopping gale-node drains the node, so it gets no new connections and its open ones can finish before the restart.
---
- name: Drain the node
  ansible.builtin.systemd_service:
    name: gale-node.service
    state: stopped
  listen: Restart gale-demo

- name: Restart its service
  ansible.builtin.systemd_service:
    name: gale-demo.service
    state: restarted
  listen: Restart gale-demo

- name: Start the node's agent again
  ansible.builtin.systemd_service:
    name: gale-node.service
    state: started
    no_block: true
  listen: Restart gale-demo
