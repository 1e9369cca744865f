/** Returns the value of a key in a map or a weak map. If the key has none, `make` creates it, and the map keeps it. */
export const getOrCreate = <K, V extends {}>(
  map: { get(key: K): V | undefined; set(key: K, value: V): unknown },
  key: NoInfer<K>,
  make: (key: K) => NoInfer<V>
): V => {
  let value = map.get(key)
  if (value === undefined) {
    value = make(key)
    map.set(key, value)
  }
  return value
}
