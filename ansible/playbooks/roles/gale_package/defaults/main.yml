---
# what `scripts/deb` has built for the machine's release: Debian 12's version has nothing behind its numbers, Debian 13's has
# +deb13
gale_package_release: >-
  {{ "" if ansible_facts.distribution == "Debian" and ansible_facts.distribution_major_version == "12"
  else "+deb" ~ ansible_facts.distribution_major_version if ansible_facts.distribution == "Debian"
  else "+" ~ ansible_facts.distribution | lower ~ ansible_facts.distribution_version }}
# the highest version: as text, 0.9.0 would come after 0.10.0
gale_package_file: >-
  {% set best = namespace(file="", numbers=[]) -%}
  {% for file in query("ansible.builtin.fileglob", playbook_dir ~ "/../../build/deb/gale_*.deb")
  | select("search", "/gale_[0-9.]+" ~ (gale_package_release | regex_escape) ~ "_[^/]*$") | sort -%}
  {% set numbers = (file | basename).split("_")[1] | regex_findall("[0-9]+") | map("int") | list -%}
  {% if numbers >= best.numbers %}{% set best.file = file %}{% set best.numbers = numbers %}{% endif -%}
  {% endfor %}{{ best.file }}
# gale-ctl on the machine that runs ansible, which makes the certificates
gale_package_ctl: gale-ctl
# a certificate that ends within so many days is made anew; gale itself warns from 30 days on
gale_package_renew_within: 60
# whom this machine's certificate names: lb and its private address, or node and its name
gale_package_role: lb
gale_package_holder: "{{ gale_address }}"
