/** A hash that is the same in every process and release, so that it can be stored. */

/**
 * Returns the 32-bit FNV-1a hash of a string. It is suitable for sharding and for distinguishing a small number of
 * keys.
 */
export const hashString = (text: string, seed = 0x811c9dc5): number => {
  let h = seed
  for (let i = 0; i < text.length; i++) h = Math.imul(h ^ text.charCodeAt(i), 0x01000193)
  return h >>> 0
}
