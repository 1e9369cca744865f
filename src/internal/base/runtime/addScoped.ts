import * as Effect from "effect/Effect"

/** Keeps `member` in a set until the scope closes. */
export const addScoped = <A>(set: Record<"add" | "delete", (member: A) => unknown>, member: A) =>
  Effect.acquireRelease(
    Effect.sync(() => {
      set.add(member)
    }),
    () => Effect.sync(() => set.delete(member))
  )
