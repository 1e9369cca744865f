/** A transfer without any framework: two prepared updates in one transaction, or one call of a function, with `pg`. */
import { randomInt } from "node:crypto"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { inTransaction, queryOnce } from "../support/sql.ts"
import { CALLERS, SERVERS } from "./benchmark.ts"

const ADD = { name: "add", text: "UPDATE accounts SET balance = balance + $2 WHERE id = $1" }

const FUNCTION = `
CREATE OR REPLACE FUNCTION transfer(int, int, int, int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  UPDATE accounts SET balance = balance + $2 WHERE id = $1;
  UPDATE accounts SET balance = balance + $4 WHERE id = $3;
END $$`

const TRANSFER = { name: "transfer", text: "SELECT transfer($1, $2, $3, $4)" }

interface Settings {
  readonly url: string
  readonly processes: number
  readonly isProcedure: boolean
}

export const start = async ({ isProcedure, processes, url }: Settings): Promise<Participant> => {
  await queryOnce(
    url,
    `CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance int);
    INSERT INTO accounts SELECT generate_series(0, ${SERVERS - 1}), 0 ON CONFLICT DO NOTHING`
  )
  if (isProcedure) await queryOnce(url, FUNCTION)
  const pool = new Pool({ connectionString: url, max: CONNECTIONS / processes, idleTimeoutMillis: 0 })

  /** The recipient gets 1 more than the sender gives, so that the balances count the transfers. */
  const transfer = () => {
    const from = randomInt(SERVERS)
    const to = (from + randomInt(1, SERVERS)) % SERVERS
    // Locking the rows in one order prevents deadlocks.
    const changes = from < to ? [[from, -1], [to, 2]] : [[to, 2], [from, -1]]
    if (isProcedure) return pool.query({ ...TRANSFER, values: changes.flat() })
    return inTransaction(pool, async (client) => {
      for (const values of changes) await client.query({ ...ADD, values })
    })
  }

  return {
    run: closedLoop(CALLERS / processes, transfer),
    countStored: () => queryOnce(url, "SELECT sum(balance)::int AS balances FROM accounts")
  }
}
