/**
 * The history's entry `GIVEN_UP`, which has what an operator has told the engine not to undo. It forbids a retry, which
 * would rely on work that somebody has since undone by hand. What the engine itself finds at an execution's end is stored
 * apart (`unsettled.ts`), because a retry can still complete that work.
 */
import * as Effect from "effect/Effect"
import type { Attempt, ReadMode } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import * as Layout from "./layout.ts"

/** A damaged entry counts as missing. */
export const readGivenUp = (
  tx: Attempt,
  address: Layout.Address,
  mode?: ReadMode
): Effect.Effect<Layout.GivenUp | undefined> =>
  Effect.map(
    Chunks.read(tx, Layout.keyOf(tx, address, "history", Layout.GIVEN_UP), mode),
    (stored) => stored && Layout.decodeEntry(stored)?.value as Layout.GivenUp | undefined
  )

export const writeGivenUp = (tx: Attempt, address: Layout.Address, value: Layout.GivenUp): void => {
  const key = Layout.keyOf(tx, address, "history", Layout.GIVEN_UP)
  Chunks.clear(tx, key)
  Layout.writeEntry(tx, key, { at: tx.timeMillis, value })
}
