/** Finds the exports of a source file and their docstrings. */
import * as path from "node:path"
import { read } from "./documents.ts"

/** An export and its docstring. */
export interface Exported {
  readonly name: string
  readonly isType: boolean
  readonly docstring: string
}

const DOCSTRING = String.raw`(?:(?<docstring>/\*\*(?:(?!\*/)[\s\S])*\*/)\s*?\n?[ \t]*)?`

const declarations = (file: string, prefix = "export "): ReadonlyArray<Exported> =>
  [
    ...read(file).matchAll(
      new RegExp(
        String
          .raw`^${DOCSTRING}^${prefix}(?:declare |abstract )*(?<kind>const|let|function|class|interface|type|enum|namespace) (?<name>\w+)`,
        "gm"
      )
    )
  ].map(({ groups }) => ({
    name: groups!.name!,
    isType: groups!.kind === "interface" || groups!.kind === "type",
    docstring: groups!.docstring ?? ""
  }))

/** Returns the exports in `export { ... }` lists. The API reference shows only the docstring of the declaration. */
const exportLists = (file: string): ReadonlyArray<Exported> =>
  [...read(file).matchAll(/^export (type )?\{([\s\S]*?)\n?\}(?: from "(.*)")?/gm)].flatMap((list) => {
    const [, type, names, from] = list
    const sourceDeclarations = from === undefined
      ? declarations(file, "")
      : declarations(path.join(path.dirname(file), from))
    const specifier = /(?<type>type )?(?<source>\w+)(?: as (?<name>\w+))?\s*(?:,|$)/g
    return [...names!.trim().matchAll(specifier)].map(({ groups }) => ({
      name: groups!.name ?? groups!.source!,
      isType: type !== undefined || groups!.type !== undefined,
      docstring: sourceDeclarations.find((other) => other.name === groups!.source)?.docstring ?? ""
    }))
  })

export const exportsOf = (file: string): ReadonlyArray<Exported> => [...declarations(file), ...exportLists(file)]
