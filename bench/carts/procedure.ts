/** The cart as one call of a function in PostgreSQL. It has the statements of `sql.ts`, and takes one round trip. */
import { randomInt, randomUUID } from "node:crypto"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { queryOnce } from "../support/sql.ts"
import { REPLICAS, type Settings } from "./cart.ts"
import { countInTables, createTables, STATEMENTS } from "./tables.ts"

/** The update does what `addItem` does, and locks the cart itself. */
const FUNCTION = `
CREATE OR REPLACE FUNCTION add_item(int, text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  ${STATEMENTS.recordKey};
  IF NOT FOUND THEN RETURN; END IF;
  UPDATE carts SET state = jsonb_build_object(
    'added', (state->'added')::int + 1,
    'items', (CASE WHEN jsonb_array_length(state->'items') < 10 THEN state->'items' ELSE (state->'items') - 0 END)
      || jsonb_build_object('id', $2, 'cents', 100)
  ) WHERE id = $1;
  ${STATEMENTS.replaceTimer};
  ${STATEMENTS.appendEvent};
END $$`

const ADD_ITEM = { name: "addItem", text: "SELECT add_item($1, $2)" }

export const start = async ({ callers, carts, url }: Settings): Promise<Participant> => {
  await createTables(url, carts)
  await queryOnce(url, FUNCTION)
  const pool = new Pool({ connectionString: url, max: CONNECTIONS / REPLICAS, idleTimeoutMillis: 0 })
  return {
    run: closedLoop(callers, () => pool.query({ ...ADD_ITEM, values: [randomInt(carts), randomUUID()] })),
    countStored: () => countInTables(url)
  }
}
