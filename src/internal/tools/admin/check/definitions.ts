/**
 * The rules of `Admin.tenants.check` for the indexes through which hosts and tools find a definition's servers. They
 * report entries that were left behind: for a missing server, or for an outdated alarm. An alarm is the time at which a
 * server must next be woken, and the server's row in `Agendas` records the time under which it is indexed.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { DeadLetterCount } from "../../../queue/layout.ts"
import { ServerCount, ServerList } from "../../../queue/readyIndex.ts"
import { DeadIndex, type DefinitionSpace, type ServerSpace } from "../../../queue/spaces.ts"
import { Agendas } from "../../../server/storage/agenda/row.ts"
import { Headers } from "../../../server/storage/layout/layout.ts"
import { Alarms, Expiries, EXPIRY_ALARM, type TimedKey } from "../../../server/storage/rows/alarmIndex.ts"
import { LoadFailures } from "../../../server/storage/state/loadFailure.ts"
import type * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { Findings } from "./finding.ts"
import { countValues, ENTRIES_PER_READ } from "./rows.ts"
import { type CheckedRow, rule } from "./rule.ts"

/** Declares that each server in an index has a row in another table. */
const requires = (
  index: Table.Table<typeof DefinitionSpace, readonly [Tuple.Tuple], any>,
  owner: Table.Table<typeof ServerSpace, readonly [], any>,
  label: string,
  lost: string
) =>
  rule(
    index,
    (tx, { expect, key: [tuid], path: [name] }) =>
      expect(
        owner.in(tx.prefix, [name, tuid]).has(tx, [], "snapshot"),
        "orphan",
        `${label} contains ${printElement(tuid)}, which has no ${lost}`
      )
  )

/** Checks that an entry of an index by time has the time that its server's agenda records. */
const matchAgenda = (
  tx: Attempt,
  { expect, key: [, millis, tuid], path: [name] }: CheckedRow<readonly [string], TimedKey, unknown>,
  field: "indexedMillis" | "expiryMillis",
  label: string
) =>
  expect(
    Effect.map(
      Agendas.in(tx.prefix, [name, tuid]).get(tx, [], "snapshot"),
      (row) => Math.floor(row?.[field] ?? NaN) === millis
    ),
    "orphan",
    `server ${printElement(tuid)} is listed for ${label} at a time that it does not record, ` +
      "so the entry is outdated or the server has lost data"
  )

export const DEFINITION_RULES = [
  requires(ServerList, Headers, "the list of servers", "state, so its state may be lost"),
  requires(LoadFailures, Headers, "the list of stuck servers", "state, so its state may be lost"),
  requires(DeadIndex, DeadLetterCount, "the list of stuck servers", "count of dead letters, so they may be lost"),
  rule(Alarms, (tx, row) => matchAgenda(tx, row, "indexedMillis", "a wake-up")),
  // The entry of an idempotency record may outlive it, for example after a kill.
  rule(
    Expiries,
    (tx, row) => row.key[3] === EXPIRY_ALARM ? matchAgenda(tx, row, "expiryMillis", "a clean-up") : undefined
  )
]

/** Checks a definition's counter of servers against its list, without the entries that a kill has marked. */
export const checkServerCounter = Effect.fnUntraced(function*(tx: Attempt, name: string) {
  const findings = new Findings("definition", name)
  const storedCount = yield* ServerCount.in(tx.prefix, [name]).get(tx, [], "snapshot")
  const actualCount = yield* countValues(
    tx,
    ServerList.in(tx.prefix, [name]).bounds(),
    ENTRIES_PER_READ,
    (key, value) => ServerList.value.decode(value) === "stored" ? key : undefined
  )
  findings.compareCount("servers", storedCount, actualCount)
  return findings.all
})
