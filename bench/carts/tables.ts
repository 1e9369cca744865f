/** The tables and statements of the contenders that keep their carts in SQL. */
import { queryOnce } from "../support/sql.ts"
import { EMPTY_CART } from "./cart.ts"

export const createTables = (url: string, carts: number): Promise<void> =>
  queryOnce(
    url,
    `CREATE TABLE IF NOT EXISTS carts (id int PRIMARY KEY, state jsonb);
    CREATE TABLE IF NOT EXISTS keys (cart int, key text, at timestamptz DEFAULT now(), PRIMARY KEY (cart, key));
    CREATE TABLE IF NOT EXISTS timers (cart int PRIMARY KEY, due timestamptz);
    CREATE TABLE IF NOT EXISTS events (position bigserial PRIMARY KEY, cart int, body text);
    CREATE INDEX IF NOT EXISTS keys_by_age ON keys (at);
    CREATE INDEX IF NOT EXISTS timers_by_due ON timers (due);
    CREATE INDEX IF NOT EXISTS events_by_cart ON events (cart, position);
    INSERT INTO carts SELECT generate_series(0, ${carts - 1}), '${JSON.stringify(EMPTY_CART)}' ON CONFLICT DO NOTHING`
  )

export const STATEMENTS = {
  recordKey: "INSERT INTO keys VALUES ($1, $2) ON CONFLICT DO NOTHING",
  lockCart: "SELECT state FROM carts WHERE id = $1 FOR UPDATE",
  writeCart: "UPDATE carts SET state = $2::jsonb WHERE id = $1",
  replaceTimer: "INSERT INTO timers VALUES ($1, now() + '1 hour') ON CONFLICT (cart) DO UPDATE SET due = excluded.due",
  appendEvent: "INSERT INTO events (cart, body) VALUES ($1, $2)"
}

export const countInTables = (url: string): Promise<Record<string, number>> =>
  queryOnce(
    url,
    "SELECT sum((state->'added')::int)::int AS carts, (SELECT count(*)::int FROM events) AS events FROM carts"
  )
