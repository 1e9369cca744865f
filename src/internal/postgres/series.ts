/**
 * Commits of a layer that follow each other in a lane, one at a time, with nobody else's between them. The next one of such a
 * series has missed nothing, so the server has one thing to check, that the newest commit is still the series' last: a much
 * shorter procedure does that (`follow` in `statements.ts`).
 *
 * Owner: the layer's commits, one a lane.
 *
 * 1. A commit is of a series when it is alone in its message, does nothing but set a few short keys of one lane, and comes right after the
 *    version that it has read, which is the layer's own. Whatever else is sent ends the series, and so does every answer but a success.
 * 2. `#known` holds what the lane held at `#version`: guesses that the server has checked in commits of the series, and what these
 *    wrote since. A guess that is not known so is the server's to check.
 */
import * as Keys from "../data/keys.ts"
import { sameValue } from "../stores/acceptedCommit.ts"
import type { Guess } from "../stores/guesses.ts"
import { ReadCache } from "../stores/readCache.ts"
import { KEY_BYTES } from "./lanes.ts"
import * as Literals from "./literals.ts"
import type { Asked, Place } from "./steps.ts"

/** After so many commits a series is likely to go on: one that is taken to follow, and does not, costs a message more. */
export const SERIES_COMMITS = 16

/** Each key is looked for among all of them. */
const KEYS_LIMIT = 32

/** One of so many commits shortens the log: to ask the clock for that costs each of them more. */
const SHORTEN_COMMITS = 256

type Sets = ReadonlyMap<string, Uint8Array>

/** What a request sets, by the texts of the keys, if that is all that it does (1). */
const setsOf = ({ effects: { clears, lanes, points, stamped } }: Asked): Sets | undefined => {
  if (lanes.length > 1 || points.size > KEYS_LIMIT || clears.length + stamped.length > 0) return undefined
  const sets = new Map<string, Uint8Array>()
  for (const [text, point] of points) {
    if (point.op !== "set" || text.length > KEY_BYTES) return undefined
    sets.set(text, point.value)
  }
  return sets
}

export class Series {
  readonly #known = new ReadCache()
  #version: bigint | undefined
  #commits = 0
  /** The request that is on the short way. */
  #sent: { readonly asked: Asked; readonly sets: Sets } | undefined
  #call: { readonly origin: bigint; readonly keys: ReadonlyArray<string>; readonly text: string } | undefined

  /** The statement that commits a request as the next of the series, if it can be that. */
  textOf(place: Place, asked: Asked): string | undefined {
    const { aloneSince, guesses = [], readVersion } = asked
    if (this.#commits < SERIES_COMMITS || readVersion !== this.#version || aloneSince !== undefined) return undefined
    const sets = setsOf(asked)
    if (sets === undefined || !guesses.every((guess) => this.#knows(guess))) return undefined
    this.#sent = { asked, sets }
    const shortens = this.#commits % SHORTEN_COMMITS === SERIES_COMMITS
    return `${this.#callOf(place, [...sets.keys()])},${
      Literals.byteas([...sets.values()])
    },'${readVersion}',${shortens},NULL)`
  }

  /** The beginning of the statement: most commits set the keys of the one before. */
  #callOf({ lanes, locks, origin, schema }: Place, keys: ReadonlyArray<string>): string {
    const last = this.#call
    if (last?.origin === origin && last.keys.length === keys.length && last.keys.every((key, at) => key === keys[at])) {
      return last.text
    }
    const lane = Literals.bytea(Keys.fromText(lanes[0]!))
    const text = `CALL ${schema}.follow('${locks[0]}',${lane},'${origin}',${Literals.byteas(keys.map(Keys.fromText))}`
    this.#call = { origin, keys, text }
    return text
  }

  /** A request that was alone in its message was committed, right after another version. */
  committed(asked: Asked, version: bigint, before: bigint): void {
    const writes = this.#sent?.asked === asked ? this.#sent.sets : this.#join(asked, before)
    this.#sent = undefined
    if (writes === undefined) return
    this.#known.wrote({ writes, clears: [] })
    this.#version = version
    this.#commits++
  }

  /** What a commit that went the long way has set, if it begins the series or goes on with it. */
  #join(asked: Asked, before: bigint): Sets | undefined {
    const sets = asked.readVersion === before ? setsOf(asked) : undefined
    if (sets === undefined || before !== this.#version) this.end()
    if (sets !== undefined) asked.guesses?.forEach((guess) => this.#learn(guess))
    return sets
  }

  end(): void {
    if (this.#commits === 0) return
    this.#known.clear()
    this.#version = this.#sent = undefined
    this.#commits = 0
  }

  #knows({ range, value }: Guess): boolean {
    const begin = Keys.toText(range.begin)
    return value === undefined
      ? this.#known.isEmpty(begin, Keys.toText(range.end))
      : this.#known.has(begin) && sameValue(this.#known.get(begin), value)
  }

  #learn({ range, value }: Guess): void {
    if (value === undefined) this.#known.readRange(Keys.toText(range.begin), Keys.toText(range.end), 0)
    else this.#known.read(Keys.toText(range.begin), value)
    this.#known.confirm()
  }
}
