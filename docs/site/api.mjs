// Runs TypeDoc, whose Markdown plugin writes the API reference. typedoc.json has the options, and the hooks here teach
// TypeDoc the conventions of Effect's docstrings.
import { readFileSync } from "node:fs"
import { join, posix, sep } from "node:path"
import { Application, Comment, CommentTag, Converter, OptionDefaults, ReflectionKind } from "typedoc"
import { CompactTheme, ExportRouter } from "./apiTheme.mjs"
import { manifest, pagesFolder, read, root, siteFolder } from "./project.mjs"

/** The modules that the barrel of each entry point exports. `id` is TypeDoc's name, such as `testing/Check`. */
const MODULES = Object.entries(manifest.exports).flatMap(([path, conditions]) => {
  const barrel = conditions["effect-dgen-source"]
  if (!barrel?.endsWith("/index.ts")) return []
  return Array.from(read(barrel).matchAll(/^export \* as (\w+) from "(.+)"/gm), ([, name, file]) => ({
    name,
    id: posix.join(path, name),
    entryPoint: posix.join(manifest.name, path),
    file: posix.join(posix.dirname(barrel), file)
  }))
})

const toText = (text) => ({ kind: "text", text })
const capitalize = (text) => text[0].toUpperCase() + text.slice(1)

/** TypeDoc ignores the docstring at the top of a file unless it has a `@module` tag. */
const moduleComment = ({ entryPoint, file, name }) => {
  const docstring = /^\/\*\*\n([\s\S]*?)\n \*\//.exec(read(file))[1].replace(/^ \* ?/gm, "")
  const [description] = docstring.split(/^@(?:since|stability) /m)
  const stability = /^@stability (.+)/m.exec(docstring)?.[1]
  const markdown = `${description}\n\`\`\`ts\nimport { ${name} } from "${entryPoint}"\n\`\`\``
  return new Comment(
    // TypeDoc escapes text, and leaves code as it is.
    markdown.split(/(```[\s\S]*?```|`[^`]+`)/).map((text) => ({ kind: text.startsWith("`") ? "code" : "text", text })),
    stability === undefined ? [] : [new CommentTag("@stability", [toText(stability)])]
  )
}

/** Starts a description with its stability, so that the tables of exports show it too. An export has that of its module. */
const showStability = (reflection) => {
  const declaration = reflection.isSignature() ? reflection.parent : reflection
  const module = declaration.parent?.kindOf(ReflectionKind.Module) ? declaration.parent : undefined
  const tag = reflection.comment?.getTag("@stability") ?? module?.comment?.getTag("@stability")
  if (tag !== undefined) reflection.comment?.summary.unshift(toText(`**${capitalize(tag.content[0].text.trim())}.** `))
}

/** Whether a declaration tells a reader nothing, such as a type id or a type that words a compiler error. */
const isNoise = (reflection) => {
  if (reflection.kindOf(ReflectionKind.Constructor)) return true
  if (reflection.kindOf(ReflectionKind.Accessor)) return reflection.name === "message"
  if (reflection.kindOf(ReflectionKind.Property)) return /^[[~]/.test(reflection.name)
  return reflection.isDeclaration() && /(?:TypeId|Mistakes?)$/.test(reflection.name)
}

const adaptProject = ({ project }) => {
  for (const module of MODULES) project.getChildByName([module.id]).comment = moduleComment(module)
  for (const reflection of Object.values(project.reflections)) {
    if (isNoise(reflection)) project.removeReflection(reflection)
    showStability(reflection)
    // An initializer is a detail of the implementation, unless it is a number.
    if (reflection.isDeclaration() && !/^\d/.test(reflection.defaultValue)) delete reflection.defaultValue
    const category = reflection.comment?.getTag("@category")?.content[0]
    if (category !== undefined) category.text = capitalize(category.text)
  }
}

/** Keeps the types of a signature as they are written. The compiler's expansion of one can fill a screen. */
const useWrittenTypes = (context, signature, node) => {
  const scope = context.withScope(signature)
  const convert = (reflection, typeNode) => {
    if (typeNode !== undefined) reflection.type = context.converter.convertType(scope, typeNode)
  }
  // A `this` parameter only carries the compiler's error messages.
  signature.parameters = signature.parameters?.filter(({ name }) => name !== "this")
  for (const parameter of signature.parameters ?? []) {
    convert(parameter, node?.parameters?.find(({ name }) => name.text === parameter.name)?.type)
  }
  convert(signature, node?.type)
}

/** Writes the pages, and returns their sidebars by path. A sidebar lists all modules, and the exports of one. */
export const writeApiReference = async () => {
  const out = join(pagesFolder, "api")
  // The first module that exports a declaration gets its page, so a shared one must not go to an unstable module.
  const isUnstable = (module) => moduleComment(module).getTag("@stability") !== undefined
  const stableFirst = [...MODULES.filter((module) => !isUnstable(module)), ...MODULES.filter(isUnstable)]
  const application = await Application.bootstrapWithPlugins({
    options: join(siteFolder, "typedoc.json"),
    entryPoints: stableFirst.map(({ file }) => join(root, file).replaceAll(sep, "/")),
    blockTags: [...OptionDefaults.blockTags, "@stability"],
    docsRoot: pagesFolder,
    out
  })
  application.renderer.defineRouter("exports", ExportRouter)
  application.renderer.defineTheme("compact", CompactTheme)
  application.converter.on(Converter.EVENT_CREATE_SIGNATURE, useWrittenTypes)
  application.converter.on(Converter.EVENT_RESOLVE_BEGIN, adaptProject)
  const project = await application.convert()
  if (project !== undefined) await application.generateOutputs(project)
  if (application.logger.hasErrors()) throw new Error("TypeDoc could not write the API reference.")

  const navigation = JSON.parse(readFileSync(join(out, "typedoc-sidebar.json"), "utf8"))
  const toItem = ({ id, name }, current) => ({
    text: name,
    link: `/api/${id}/`,
    items: id === current ? navigation.find(({ text }) => text === id).items : undefined
  })
  const sidebarOf = (current) =>
    Array.from(Map.groupBy(MODULES, ({ entryPoint }) => entryPoint), ([text, modules]) => ({
      text,
      items: modules.map((module) => toItem(module, current))
    }))
  return Object.fromEntries([
    ["/api/", sidebarOf(undefined)],
    ...MODULES.map(({ id }) => [`/api/${id}/`, sidebarOf(id)])
  ])
}
