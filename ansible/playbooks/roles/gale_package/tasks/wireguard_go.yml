# These tasks are for kernels without WireGuard.
---
- name: Install wireguard-go
  ansible.builtin.apt:
    name: wireguard-go
    install_recommends: false

- name: Create the interface with wireguard-go
  ansible.builtin.systemd_service:
    name: gale-wireguard@{{ gale_private_interface }}.service
    enabled: true
    state: started
