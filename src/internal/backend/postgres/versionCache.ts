/**
 * What a layer knows of the versions of lanes, from its own reads and commits.
 *
 * 1. A known version is one that the lane has reached, and is at least that of every commit that this layer has answered.
 */
import type { Lane } from "./partitions.ts"

/** So long a version is known: who relies on it is held against all of the log since then, under the lane's lock. */
const KNOWN_MILLIS = 1_000

interface Known {
  version: bigint
  atMillis: number
}

export class Versions {
  readonly #lanes = new Map<Lane, Known>()

  /** A version of a lane (1) whose row of the log is there, most likely. */
  known(lane: Lane): bigint | undefined {
    const { atMillis, version } = this.#of(lane)
    return performance.now() - atMillis > KNOWN_MILLIS ? undefined : version
  }

  /** A lane has reached a version. */
  reached(lane: Lane, version: bigint): void {
    const known = this.#of(lane)
    if (version < known.version) return
    known.version = version
    known.atMillis = performance.now()
  }

  /** What is known was of no use: it has to be read anew. */
  doubt(lane: Lane): void {
    this.#of(lane).atMillis = -Infinity
  }

  #of(lane: Lane): Known {
    let known = this.#lanes.get(lane)
    if (known === undefined) this.#lanes.set(lane, known = { version: 0n, atMillis: -Infinity })
    return known
  }
}
