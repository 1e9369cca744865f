/**
 * Counts the children that go on while their parent is stopped. The parent cannot react to their failures, so an
 * operator must learn of them: a rollout, for example, would go on without anybody counting the broken devices.
 */
import * as Effect from "effect/Effect"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { type Address, decodeEntry, isUnfinished, keyOf, peekState } from "../../../workflows/storage/layout.ts"
import { MAX_COUNT } from "../operation/counts.ts"

/** Returns a space and a sentence, or nothing if no child goes on. It examines the first `MAX_COUNT` children. */
export const describeRunningChildren = Effect.fnUntraced(function*(tx: Attempt, parent: Address) {
  const prefix = keyOf(tx, parent, "history", ["child"])
  const rows = yield* tx.getRange(prefix, Ranges.endOf(prefix), { limit: MAX_COUNT + 1, snapshot: true })
  const isCut = rows.length > MAX_COUNT
  // The entry of a child has a value once the parent has received its result.
  const open = Chunks.assemble(rows.slice(0, MAX_COUNT), isCut ? "partial" : "complete").filter((link) =>
    decodeEntry(link)?.value === undefined
  )
  const states = yield* allReads(open.map((link) => {
    const [workflow = "", id = ""] = unpackOrEmpty(Chunks.keyOf(link), prefix).map(String)
    return peekState(tx, { workflow, id })
  }))
  const count = states.filter(isUnfinished).length
  if (count === 0) return isCut ? " It has too many children to tell whether some of them go on." : ""
  const subject = `${isCut ? "At least " : ""}${count.toLocaleString("en")} of its children`
  return ` ${subject} ${count === 1 ? "has not ended, and goes" : "have not ended, and go"} on without it.`
})
