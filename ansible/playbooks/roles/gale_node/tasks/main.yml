---
- name: See whether it runs already
  ansible.builtin.systemd_service:
    name: gale-node.service
  register: gale_node_before

- name: Install the package and this machine's certificate
  ansible.builtin.include_role:
    name: gale_package
  vars:
    gale_package_role: node
    gale_package_holder: "{{ gale_node_name }}"

- name: Run the demo server
  ansible.builtin.include_role:
    name: gale_demo
  when: gale_demo | default(false) | bool

- name: Invite it into the WireGuard network
  ansible.builtin.include_tasks: wireguard.yml
  when: gale_wireguard_network is defined

- name: Run wireguard-go
  ansible.builtin.include_role:
    name: gale_package
    tasks_from: wireguard_go
  when: gale_wireguard_go | default(false) | bool

- name: Configure
  ansible.builtin.template:
    src: node.toml.j2
    dest: /etc/gale/node.toml
    owner: root
    group: gale
    mode: "0640"
    validate: gale-node --config %s --check
  notify: Restart gale-node

- name: Start at boot
  ansible.builtin.systemd_service:
    name: gale-node.service
    enabled: true

- name: Start, without waiting for a load balancer's answer
  ansible.builtin.systemd_service:
    name: gale-node.service
    state: started
    no_block: true
