/** This module is separate from `virtualTime.ts`, which child processes import without vitest. */
import { it } from "@effect/vitest"
import { Effect, type Scope } from "effect"
import { withVirtualTime } from "./virtualTime.ts"

/** Like `it.live`, in virtual time. */
export const itVirtual = <A, E>(
  title: string,
  test: () => Effect.Effect<A, E, Scope.Scope>,
  hungAfter?: `${number} minutes`
): void => it.live(title, () => withVirtualTime(Effect.scoped(Effect.suspend(test)), hungAfter))
