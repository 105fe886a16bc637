//! Metastore replicas over etcd, PostgreSQL and TiKV.
