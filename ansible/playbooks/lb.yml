# Install, configure or upgrade the load balancers. A second run changes nothing.
---
- name: Start new load balancers together, because one alone has no quorum
  hosts: load_balancers
  become: true
  any_errors_fatal: true
  tasks:
    - name: Find out which services are running
      ansible.builtin.service_facts:

    - name: Install, configure and start
      ansible.builtin.include_role:
        name: gale_lb
      when: ansible_facts.services["gale-lb.service"].state | default("") != "running"

- name: Update the load balancers one at a time, each while the cluster is complete
  hosts: load_balancers
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Wait until a majority is left without this one
      ansible.builtin.include_role:
        name: gale_lb
        tasks_from: whole

    - name: Install, configure and start
      ansible.builtin.include_role:
        name: gale_lb

    - name: Restart what has changed
      ansible.builtin.meta: flush_handlers

    - name: Wait until this one has rejoined the cluster
      ansible.builtin.include_role:
        name: gale_lb
        tasks_from: whole
