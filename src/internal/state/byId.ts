/**
 * Things by their ids. A change makes a new collection that shares nearly all with the old one, and leaves that as it
 * was: a try that fails is made again from it.
 */
import * as HashMap from "effect/HashMap"
import * as Option from "effect/Option"
import { randomUUID } from "node:crypto"
import * as Keys from "../data/keys.ts"

export type ById<A> = HashMap.HashMap<string, A>

/** Ids come from outside, and many with one of Effect's hashes are easily made. Nothing depends on the order. */
const SALT = Keys.hash(randomUUID())

export const empty: ById<never> = HashMap.empty()

export const size: (all: ById<unknown>) => number = HashMap.size

export const get = <A>(all: ById<A>, id: string): A | undefined =>
  Option.getOrUndefined(HashMap.getHash(all, id, Keys.hash(id, SALT)))

/** With what `change` puts in, and without that for which it puts `undefined`. */
export const changed = <A>(all: ById<A>, change: (put: (id: string, one: A | undefined) => void) => void): ById<A> =>
  HashMap.mutate(
    all,
    (next) =>
      change((id, one) => void HashMap.modifyHash(next, id, Keys.hash(id, SALT), () => Option.fromUndefinedOr(one)))
  )
