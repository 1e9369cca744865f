/** A transfer without any framework: two prepared updates in one transaction, with `pg`. */
import { randomInt } from "node:crypto"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { inTransaction, queryOnce } from "../support/sql.ts"
import { CALLERS, SERVERS } from "./benchmark.ts"

const ADD = { name: "add", text: "UPDATE accounts SET balance = balance + $2 WHERE id = $1" }

export const start = async ({ processes, url }: { processes: number; url: string }): Promise<Participant> => {
  await queryOnce(
    url,
    `CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance int);
    INSERT INTO accounts SELECT generate_series(0, ${SERVERS - 1}), 0 ON CONFLICT DO NOTHING`
  )
  const pool = new Pool({ connectionString: url, max: CONNECTIONS / processes, idleTimeoutMillis: 0 })

  /** The recipient gets 1 more than the sender gives, so that the balances count the transfers. */
  const transfer = () => {
    const from = randomInt(SERVERS)
    const to = (from + randomInt(1, SERVERS)) % SERVERS
    // Locking the rows in one order prevents deadlocks.
    const changes = from < to ? [[from, -1], [to, 2]] : [[to, 2], [from, -1]]
    return inTransaction(pool, async (client) => {
      for (const values of changes) await client.query({ ...ADD, values })
    })
  }

  return {
    run: closedLoop(CALLERS / processes, transfer),
    countStored: () => queryOnce(url, "SELECT sum(balance)::int AS balances FROM accounts")
  }
}
