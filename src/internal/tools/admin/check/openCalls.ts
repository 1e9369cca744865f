/** The part of `Admin.tenants.check` that finds the calls of workflows whose messages are gone, so that no reply can come. */
import * as Effect from "effect/Effect"
import { formatAddress } from "../../../executions/layout.ts"
import { RESERVED } from "../../../executions/reservedDeferreds.ts"
import { Losses, OpenCalls } from "../../../server/storage/rows/openCalls.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

export const checkOpenCalls = Effect.fnUntraced(function*(
  tx: Attempt,
  { findings, keys, messages, rowsOf }: ServerSnapshot
): Effect.fn.Return<void> {
  const stored = new Set(messages.map(({ caller }) => caller?.openCall))
  const stranded = rowsOf(OpenCalls).filter(Table.isIntact)
    .filter(({ key: [stage, id] }) => stage === "sent" && !stored.has(id))
  // A kill deletes the messages before it fails their calls.
  if (stranded.length === 0 || (yield* Losses.in(tx.prefix, []).has(tx, [keys.ref.name, keys.tuid], "snapshot"))) return
  for (const { value } of stranded) {
    findings.add("missing", `the message of ${RESERVED.call.describe(value.reply)} of ${formatAddress(value)} is lost`)
  }
})
