---
- name: Write the service's unit file
  ansible.builtin.template:
    src: gale-demo.service.j2
    dest: /etc/systemd/system/gale-demo.service
    owner: root
    group: root
    mode: "0644"
  notify: Restart gale-demo

- name: Run the service
  ansible.builtin.systemd_service:
    name: gale-demo.service
    daemon_reload: true
    enabled: true
    state: started
