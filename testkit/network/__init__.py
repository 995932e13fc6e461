"""Network fixtures: port reservation, simulated routers, a fault-injecting proxy, a private DHT and attacks."""
