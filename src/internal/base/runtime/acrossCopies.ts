/** Bundles can put several copies of the library in one process, each with its own module state. */

/** Returns the map with this name that all copies share. */
export const sharedWeakMap = <K extends object, V>(name: string): WeakMap<K, V> =>
  (globalThis as any)[Symbol.for(`effect-dgen/${name}`)] ??= new WeakMap()

/** Like `memoize`, for the only writer of a row. The writers of two copies would keep overwriting each other. */
export const memoizeAcrossCopies = <K extends object, V>(name: string, make: (key: K) => V) => (key: K): V => {
  const values = sharedWeakMap<K, V>(name)
  if (!values.has(key)) values.set(key, make(key))
  return values.get(key)!
}
