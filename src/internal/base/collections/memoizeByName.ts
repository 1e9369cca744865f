/** Caches by name. They forget nothing, so the names must come from the application's code and not from its data. */
import { getOrCreate } from "./getOrCreate.ts"

/** Like `memoize`, for a function of a string. */
export const memoizeByName = <A extends object>(make: (name: string) => A): (name: string) => A => {
  const values = new Map<string, A>()
  return (name) => getOrCreate(values, name, make)
}
