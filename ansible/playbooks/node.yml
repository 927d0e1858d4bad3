# Install, configure or upgrade the nodes, one at a time. Run lb.yml first. A second run changes nothing.
#
# To add a node, list it in the inventory and run this with --limit NAME. To remove one, run `apt-get purge gale` on it,
# take it out of the inventory, and revoke its certificate with `gale-ctl node remove NAME`. With WireGuard, first
# revoke its key with `gale-ctl node expel NAME`. Before you add such a node again without a purge, delete
# /etc/gale/tls/node and /etc/gale/invitation.json on it.
---
- name: Nodes
  hosts: nodes
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Refuse a node that is also a load balancer, whose certificate would be replaced
      ansible.builtin.assert:
        that: inventory_hostname not in groups["load_balancers"]
        fail_msg: "{{ inventory_hostname }} is listed as a load balancer and as a node: a machine is one of them"
        quiet: true

    - name: Install, configure and start the agent
      ansible.builtin.include_role:
        name: gale_node

    - name: Restart what has changed
      ansible.builtin.meta: flush_handlers

    - name: Wait until the node gets traffic
      ansible.builtin.include_role:
        name: gale_node
        tasks_from: routing
