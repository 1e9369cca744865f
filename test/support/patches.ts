/** Loads the library with changed source text, in a child process that does not use the bundle (`useBundle.ts`). */
import { registerHooks } from "node:module"
import { readText } from "../../scripts/portable.mjs"

/** Replaces the only occurrence of a text in a file of `src/internal`. */
export interface Patch {
  readonly file: string
  readonly text: string
  readonly replacement: string
}

const sourceOf = ({ file }: Patch): URL => new URL(`../../src/internal/${file}`, import.meta.url)

export const isOutdated = (patch: Patch): boolean => readText(sourceOf(patch)).split(patch.text).length !== 2

/** It affects only the modules that are loaded afterwards, so import the library dynamically. */
export const applyPatches = (patches: ReadonlyArray<Patch>): void => {
  registerHooks({
    load: (url, context, nextLoad) => {
      const loaded = nextLoad(url, context)
      const own = patches.filter((patch) => sourceOf(patch).href === url)
      if (own.length === 0) return loaded
      const apply = (source: string, { replacement, text }: Patch) => source.replace(text, () => replacement)
      return { ...loaded, source: own.reduce(apply, readText(new URL(url))) }
    }
  })
}
