"""Lists the site's services, and configures both products for them. All timers keep their defaults."""

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.peers import HAPROXY_HEAD, Peers
from e2e.comparison.product import Product, Service
from e2e.day.records import GALE
from e2e.day.servers import FILES_PORT, KEEP_PORT, STAY_PORT, UNBOUND_PORT
from e2e.day.site import ADDRESS, BACKUP, BALANCERS, DATA_SERVER, PRIMARY, SOURCE, WEB_SERVERS, Site
from e2e.parity.backends import DATABASE_PORT, REDIS_PORT

ALONE = (DATA_SERVER,)
SERVICES = (
    Service("web", 80, WEB_SERVERS, 'check.http = "/"', "option httpchk GET /"),
    Service("files", FILES_PORT, ALONE, peer="option splice-response"),
    Service("redis", REDIS_PORT, ALONE, 'check.protocol = "redis"', "option redis-check"),
    Service(
        "postgresql",
        DATABASE_PORT,
        ALONE,
        'check = { protocol = "postgresql", user = "postgres" }',
        "option pgsql-check user postgres",
    ),
    Service("keep", KEEP_PORT, (PRIMARY, BACKUP), server_port=REDIS_PORT, backup=BACKUP),
    Service(
        "stay",
        STAY_PORT,
        (PRIMARY, BACKUP),
        'on_recovery = "stay"',
        "stick-table type ip size 2 expire 5s\nstick on dst",
        server_port=REDIS_PORT,
        backup=BACKUP,
    ),
    Service(
        "ssh",
        2222,
        ALONE,
        'check = { tcp = true, interval = "60s", fall = 3, rise = 1 }',
        "default-server inter 60s fall 3 rise 1",
        server_port=22,
    ),
    Service("syslog", 514, ALONE, "check.ping = true", "proxy_responses 0;", is_udp=True),
    # With round robin, which nginx uses too, chance does not decide how many questions in a row go to a dead server.
    Service(
        "dns",
        53,
        BALANCERS,
        'check = { protocol = "dns", query = "nas.site" }\nbalance = "round_robin"',
        "proxy_responses 1; proxy_timeout 1s;",
        is_udp=True,
        server_port=UNBOUND_PORT,
    ),
)
STAGING = Service("staging", 8000, WEB_SERVERS, server_port=80)
"""Each reload adds or removes this service."""

HAPROXY = f"""{HAPROXY_HEAD}
    option redispatch 1
frontend health
    mode http
    bind 127.0.0.1:8404
    monitor-uri /
    monitor fail if {{ nbsrv(web) eq 0 }} {{ nbsrv(redis) eq 0 }} {{ nbsrv(keep) eq 0 }}
"""
KEEPALIVED = f"""
global_defs {{
    script_user root
    vrrp_higher_prio_send_advert true
    vrrp_garp_master_refresh 10
}}
vrrp_script reaches_servers {{
    script "/usr/bin/curl --silent --fail --noproxy * http://127.0.0.1:8404/"
    interval 1
    timeout 3
    fall 2
}}
vrrp_instance site {{
    state BACKUP
    nopreempt
    interface public
    virtual_router_id 7
    @lb-0 priority 200
    @lb-1 priority 190
    virtual_ipaddress {{
        {ADDRESS}/24
    }}
    track_interface {{
        private
    }}
    track_script {{
        reaches_servers
    }}
}}
"""


def product_at(site: Site, name: str) -> Product:
    hosts = [site.hosts[balancer] for balancer in BALANCERS]
    if name == GALE:
        return Gale(hosts, ADDRESS, "public", SOURCE)
    return Peers(hosts, ADDRESS, "public", haproxy_head=HAPROXY, keepalived=KEEPALIVED)


def services_at(site: Site, *, with_staging: bool = False) -> list[Service]:
    services = [*SERVICES, *[STAGING] * with_staging]
    release = site.hosts[BALANCERS[0]].release
    if release and release.name == "0.7.0":  # It lacks `on_recovery = "stay"`, which the next reload then adds.
        return [service._replace(gale="") if service.name == "stay" else service for service in services]
    return services
