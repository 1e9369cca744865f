import type * as DateTime from "effect/DateTime"
import type * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"

/**
 * The fields of `T`, which any release can change, even a patch.
 *
 * No module exports `T` or the objects in it. This copy has none of their names, so the compiler can write it out in the
 * declarations of an application that exports it.
 *
 * @stability unstable
 */
export type UnstableShape<T> = T extends Tuple.Element | DateTime.Utc | Result.Result<unknown, unknown> ? T
  : T extends ReadonlyArray<infer Item> ? ReadonlyArray<UnstableShape<Item>>
  // If the copy were identical to the original, the compiler would use the original's name. So `readonly` is dropped.
  : T extends object ? { -readonly [K in keyof T]: UnstableShape<T[K]> }
  : T
