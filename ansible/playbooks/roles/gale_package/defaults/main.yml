---
# These are the packages that `scripts/deb` has built for the machine's release. A version for Debian 12 has no suffix,
# and one for Debian 13 ends in +deb13.
gale_package_release: >-
  {{ "" if ansible_facts.distribution == "Debian" and ansible_facts.distribution_major_version == "12"
  else "+deb" ~ ansible_facts.distribution_major_version if ansible_facts.distribution == "Debian"
  else "+" ~ ansible_facts.distribution | lower ~ ansible_facts.distribution_version }}
# Use the highest version. Sorted as text, 0.9.0 would come after 0.10.0.
gale_package_file: >-
  {% set best = namespace(file="", numbers=[]) -%}
  {% for file in query("ansible.builtin.fileglob", playbook_dir ~ "/../../build/deb/gale_*.deb")
  | select("search", "/gale_[0-9.]+" ~ (gale_package_release | regex_escape) ~ "_[^/]*$") | sort -%}
  {% set numbers = (file | basename).split("_")[1] | regex_findall("[0-9]+") | map("int") | list -%}
  {% if numbers >= best.numbers %}{% set best.file = file %}{% set best.numbers = numbers %}{% endif -%}
  {% endfor %}{{ best.file }}
# This is gale-ctl on the machine that runs Ansible. It issues the certificates.
gale_package_ctl: gale-ctl
# gale renews a certificate 121 days before it expires. If that has failed, and fewer days than this are left, the
# playbooks replace it.
gale_package_renew_within: 60
# This is the identity in the machine's certificate: lb and its private address, or node and its name.
gale_package_role: lb
gale_package_holder: "{{ gale_address }}"
# The systemd units run as this user, and may write to this folder.
gale_package_user: gale
gale_package_tls: /etc/gale/tls
gale_package_folder: "{{ gale_package_tls }}/{{ gale_package_role }}"
