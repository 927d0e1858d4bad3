---
gale_node_name: '{{ inventory_hostname | split(".") | first }}'
gale_node_weight: 1
# These are additional tables for node.toml, such as [health], written as in that file.
gale_node_more: ""
