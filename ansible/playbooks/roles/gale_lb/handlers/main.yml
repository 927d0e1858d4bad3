---
# A gale-lb that was only just started already has the new configuration, so it is not restarted.
- name: Restart gale-lb
  ansible.builtin.systemd_service:
    name: gale-lb.service
    state: restarted
  when: gale_lb_before.status.ActiveState | default("inactive") not in ["inactive", "failed"]
  listen: Another version of gale is installed
