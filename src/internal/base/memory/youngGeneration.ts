/**
 * V8 allocates new objects in its young generation, which consists of _semi-spaces_. If they are small, the objects that a
 * call holds while it waits for the store move to the old generation, where collecting them takes much more CPU time.
 */
import { totalmem } from "node:os"

const MIB = 2 ** 20

const SMALL_SEMI_SPACE_MIB = 4

/** The most that V8 gives a semi-space by default. */
const MAX_SEMI_SPACE_MIB = 32

/** With up to this much memory, V8 gives a semi-space at most `SMALL_SEMI_SPACE_MIB` by default. */
const SMALL_MEMORY_BYTES = 512 * MIB

const FLAG = /--max[-_]semi[-_]space[-_]size="?(\d+)/g

/**
 * Returns the most that a semi-space can take. V8 reports only its present size, which is also small after an idle period,
 * so the limit is derived from the flag or else from the memory, as V8 does.
 */
const readSemiSpaceMebibytes = (): number => {
  // The last flag wins, and 0 selects the default.
  // @effect-diagnostics-next-line processEnv:off
  const flags = [process.env.NODE_OPTIONS ?? "", ...process.execArgv].join(" ")
  const mebibytes = Number([...flags.matchAll(FLAG)].at(-1)?.[1] ?? 0)
  if (mebibytes > 0) return mebibytes
  // A process without a limit gets 0, and Bun and Deno may lack the function.
  const memoryBytes = Math.min(totalmem(), process.constrainedMemory?.() || Infinity)
  return memoryBytes <= SMALL_MEMORY_BYTES ? SMALL_SEMI_SPACE_MIB : MAX_SEMI_SPACE_MIB
}

export const isYoungGenerationSmall = (): boolean => readSemiSpaceMebibytes() <= SMALL_SEMI_SPACE_MIB

/** Returns the most that the young generation can take: two semi-spaces, and as much as one for large objects. */
export const readYoungGenerationBytes = (): number => 3 * readSemiSpaceMebibytes() * MIB
