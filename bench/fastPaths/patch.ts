/** Switches a fast path or a rule off by changing the library's source as Node loads it, so that it needs no option. */
import { registerHooks } from "node:module"
import type { Participant } from "../support/load.ts"

export interface Patch {
  /** Relative to `src/internal`. */
  readonly file: string
  readonly replacements: Record<string, string>
}

const urlOf = ({ file }: Patch): URL => new URL(`../../src/internal/${file}`, import.meta.url)

/** Throws if the source no longer contains a text exactly once. */
export const applyPatch = ({ file, replacements }: Patch, source: string): string =>
  Object.entries(replacements).reduce((patched, [text, replacement]) => {
    const parts = patched.split(text)
    if (parts.length !== 2) throw new Error(`${file} must contain "${text}" once. Update the patch in bench/`)
    return parts.join(replacement)
  }, source)

/** Runs `load`, which must import the library for the first time, with the patches applied. */
export const withPatches = async <A>(patches: ReadonlyArray<Patch>, load: () => Promise<A>): Promise<A> => {
  const unused = new Map(patches.map((patch) => [urlOf(patch).href, patch]))
  registerHooks({
    load: (url, context, nextLoad) => {
      const loaded = nextLoad(url, context)
      const patch = unused.get(url)
      if (patch === undefined) return loaded
      unused.delete(url)
      return { ...loaded, source: applyPatch(patch, String(loaded.source)) }
    }
  })
  const result = await load()
  const [missed] = unused.values()
  if (missed !== undefined) throw new Error(`${missed.file} was not loaded, so nothing is switched off`)
  return result
}

/** Starts the participant of `module` on the patched library. */
export const start = (settings: { readonly module: string; readonly patch: Patch }): Promise<Participant> =>
  withPatches([settings.patch], async () => (await import(settings.module)).start(settings))
