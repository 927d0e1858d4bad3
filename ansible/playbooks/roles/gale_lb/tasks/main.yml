---
- name: See whether it runs already
  ansible.builtin.systemd_service:
    name: gale-lb.service
  register: gale_lb_before

- name: Install the package and this machine's certificate
  ansible.builtin.include_role:
    name: gale_package
  vars:
    gale_package_role: lb
    gale_package_holder: "{{ gale_address }}"

- name: Collect the WireGuard keys
  ansible.builtin.include_role:
    name: gale_package
    tasks_from: wireguard_keys
  when: gale_wireguard_network is defined

- name: Run wireguard-go
  ansible.builtin.include_role:
    name: gale_package
    tasks_from: wireguard_go
  when: gale_wireguard_go | default(false) | bool

- name: Configure
  ansible.builtin.template:
    src: lb.toml.j2
    dest: /etc/gale/lb.toml
    owner: root
    group: gale
    mode: "0640"
    validate: gale-lb --config %s --check
  notify: Restart gale-lb

- name: Start at boot
  ansible.builtin.systemd_service:
    name: gale-lb.service
    enabled: true

- name: Start, without waiting for the quorum that it is a part of
  ansible.builtin.systemd_service:
    name: gale-lb.service
    state: started
    no_block: true
