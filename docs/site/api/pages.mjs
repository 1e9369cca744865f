// Renders the API reference as Markdown: an index, and the pages of each module.
import { relative, sep } from "node:path"
import { ReflectionKind } from "typedoc"
import { repositoryUrl, root } from "../project.mjs"
import { categoryOf, commentOf, exportsOf, membersOf, readModules } from "./model.mjs"
import { relink, subpagesOf } from "./pagination.mjs"
import { referencedNodes, signatureOf } from "./signatures.mjs"

/** Outside of code, Vue would read `<` as the start of an element. */
const escape = (markdown) => markdown.replace(/(`+)[\s\S]*?\1|</g, (match) => match === "<" ? "&lt;" : match).trim()

const markdownOf = (comment) => escape((comment?.summary ?? []).map(({ text }) => text).join(""))

const tagOf = (comment, tag) => comment?.getTag(tag)?.content.map(({ text }) => text).join("").trim()

const codeBlock = (code) => `\`\`\`ts\n${code}\n\`\`\``
const note = (text) => `<small>${text}</small>`
const join = (parts) => parts.flat(Infinity).filter(Boolean).join("\n\n")

/** These categories come last, so that a page starts with what a user calls. */
const LAST_CATEGORIES = ["models", "errors"]

const SUPPORTING = "supporting types"

const firstSentence = (markdown) => markdown.split("\n\n")[0].replace(/\s+/g, " ").split(/(?<=\.) /)[0]

/** Renders a table of `[link, summary]` pairs. */
const table = (title, rows) =>
  [
    `| ${title} | Purpose |\n| --- | --- |`,
    ...rows.map(([link, text]) => `| ${link} | ${text.replaceAll("|", "\\|")} |`)
  ]
    .join("\n")

/** Renders a section for each category of the declarations. */
const sections = (declarations, render) =>
  [...Map.groupBy(declarations, ({ category }) => category)].map(([category, group]) => [
    `## ${category}`,
    category === SUPPORTING && "The signatures of this module use these types. They cannot be imported.",
    render(group)
  ])

class ModuleReference {
  /** The anchors of the types that a signature of this module names and no module exports. Grows during rendering. */
  #supportingTypes = new Map()
  /** Whether the public signatures are rendered. From then on, type-level helpers are no longer followed. */
  #isInSupportingTypes = false

  constructor(module, api) {
    this.module = module
    this.api = api
  }

  /** Returns a link to the documentation of the type that `node` declares, if it has any. */
  #link(node) {
    const { exported, nodesOf, unexported } = this.api
    const candidates = exported.filter(({ reflection }) => nodesOf(reflection).includes(node))
    const target = candidates.find(({ module }) => module === this.module) ?? candidates[0]
    if (target !== undefined) {
      const { module, name } = target
      return `[${
        name === module.name || module === this.module ? name : `${module.name}.${name}`
      }](/${module.route}#${name})`
    }
    const supporting = unexported.find((reflection) => nodesOf(reflection).includes(node))
    if (supporting === undefined || supporting.kindOf(ReflectionKind.Class)) return undefined
    const { name } = supporting
    if (!this.#supportingTypes.has(supporting)) {
      if (this.#isInSupportingTypes && !/(?:Options|Context)$/.test(name)) return undefined
      const others = [...exportsOf(this.module), ...this.#supportingTypes.keys()].filter((other) => other.name === name)
      this.#supportingTypes.set(supporting, others.length === 0 ? name : `${name}-${others.length}`)
    }
    return `[${name}](/${this.module.route}#${this.#supportingTypes.get(supporting)})`
  }

  #signature(reflection, name, hasMembers) {
    const nodes = this.api.nodesOf(reflection)
    const options = { checker: this.api.checker, hasMembers, name }
    const isExpanded = hasMembers && reflection.kindOf(ReflectionKind.Variable)
    const types = isExpanded ? [] : nodes.flatMap((node) => referencedNodes(node, options))
    const links = [...new Set(types.map((node) => this.#link(node)).filter(Boolean))].join(", ")
    return { code: [...new Set(nodes.map((node) => signatureOf(node, options)))].join("\n"), links }
  }

  /** A plain field is an item of a list. An operation has a heading, so that the search and the outline find it. */
  #members(owner, members) {
    const fields = []
    const operations = []
    for (const member of members) {
      const { code, links } = this.#signature(member, member.name, false)
      const text = markdownOf(commentOf(member))
      const signature = code.replace(/^readonly /gm, "")
      if (/\n|=>|Effect<|Stream<|Layer</.test(code) || text.includes("\n\n") || /^[a-z]/.test(owner)) {
        const types = links && note(`Types: ${links}`)
        operations.push([`#### ${owner}.${member.name}`, codeBlock(signature), text, types])
      } else {
        fields.push(
          `- \`\` ${signature} \`\`${links && ` (${links})`}${text && `<br>${text.replaceAll("\n", "\n  ")}`}`
        )
      }
    }
    return [fields.join("\n"), operations]
  }

  #declaration({ name, reflection }, anchor) {
    const { exported, nodesOf } = this.api
    const members = membersOf(reflection).filter((member) => nodesOf(member).length > 0)
    // A member of another exported type is documented there.
    const ownerOf = (member) => {
      const [node] = nodesOf(member)
      const owners = exported.map((entry) => entry.reflection)
        .filter((other) => membersOf(other).some((candidate) => nodesOf(candidate)[0] === node))
      const owner = owners.find((other) => nodesOf(other).includes(node.parent)) ?? owners[0]
      return owner === reflection || !owner?.kindOf(ReflectionKind.Interface) ? undefined : owner
    }
    const inherited = [...Map.groupBy(members.filter(ownerOf), ownerOf)].map(([owner, group]) =>
      `From ${this.#link(nodesOf(owner)[0])}: ${group.map((member) => `\`${member.name}\``).join(", ")}.`
    )
    const { code, links } = this.#signature(reflection, name, members.length > 0)
    const comment = commentOf(reflection)
    const [node] = nodesOf(reflection)
    const source = node.getSourceFile()
    const line = source.getLineAndCharacterOfPosition(node.getStart()).line + 1
    const notes = [
      links && `Types: ${links}`,
      tagOf(comment, "@stability") && `Stability: ${tagOf(comment, "@stability")}`,
      tagOf(comment, "@since") && `Since ${tagOf(comment, "@since")}`,
      `[Source](${repositoryUrl}/blob/main/${relative(root, source.fileName).replaceAll(sep, "/")}#L${line})`
    ]
    return [
      // The anchor of a supporting type differs from its name if the module has another type of that name.
      anchor === name ? `### ${name}` : `### ${name} (${anchor.slice(name.length + 1)})`,
      codeBlock(code),
      markdownOf(comment),
      note(notes.filter(Boolean).join(" · ")),
      inherited,
      this.#members(name, members.filter((member) => !ownerOf(member)))
    ]
  }

  /** Returns the declarations in the order of the reference, in the form that pagination.mjs describes. */
  declarations() {
    const describe = (entry, category, anchor) => ({
      anchor,
      category,
      name: entry.name,
      summary: firstSentence(markdownOf(commentOf(entry.reflection))),
      text: join(this.#declaration(entry, anchor))
    })
    const declarations = [...Map.groupBy(exportsOf(this.module), (entry) => categoryOf(entry.reflection))]
      .sort(([a], [b]) => LAST_CATEGORIES.indexOf(a) - LAST_CATEGORIES.indexOf(b))
      .flatMap(([category, entries]) => entries.map((entry) => describe(entry, category, entry.name)))
    this.#isInSupportingTypes = true
    for (const [type, anchor] of this.#supportingTypes) {
      declarations.push(describe({ name: type.name, reflection: type }, SUPPORTING, anchor))
    }
    return declarations
  }
}

const inFull = (declarations) => sections(declarations, (group) => group.map(({ text }) => text))

/** The page of a module that has subpages only lists the exports. */
const modulePage = ({ declarations, description, entryPoint, name, route, stability, subpages }) => {
  const rowsOf = (group) =>
    [...Map.groupBy(group, ({ anchor }) => anchor)]
      .map(([anchor, [first]]) => [`[${first.name}](/${route}#${anchor})`, first.summary])
  const exported = declarations.filter(({ category }) => category !== SUPPORTING)
  return join([
    `# ${name}`,
    codeBlock(`import { ${name} } from "${entryPoint}"`),
    stability && `**Stability:** ${stability}.`,
    escape(description),
    subpages.length === 0 ? inFull(declarations) : sections(exported, (group) => table("Name", rowsOf(group)))
  ])
}

const indexPage = (modules) =>
  join([
    "# API reference",
    "This reference is generated from the docstrings. Each entry point of the package exports its modules as namespaces.",
    [...Map.groupBy(modules, ({ entryPoint }) => entryPoint)].map(([entryPoint, group]) => [
      `## ${entryPoint}`,
      table(
        "Module",
        group.map(({ description, name, route }) => [`[${name}](/${route})`, firstSentence(escape(description))])
      )
    ])
  ])

/** Returns the pages as `{ route, text }`, and the sections of the sidebar. */
export const apiPages = async () => {
  const model = await readModules()
  const exported = model.modules.flatMap((module) => exportsOf(module).map((entry) => ({ ...entry, module })))
  const modules = model.modules.map((module) => {
    const declarations = new ModuleReference(module, { ...model, exported }).declarations()
    return { ...module, declarations, subpages: subpagesOf(module.route, declarations) }
  })
  const withLinks = relink(modules)
  const pages = modules.flatMap((module) => [
    { route: module.route, text: withLinks(modulePage(module)) },
    ...module.subpages.map(({ declarations, route, title }) => ({
      route,
      text: withLinks(join([`# [${module.name}](/${module.route}): ${title}`, inFull(declarations)]))
    }))
  ])
  const sidebar = [...Map.groupBy(modules, ({ entryPoint }) => entryPoint)].map(([text, group]) => ({
    text,
    items: group.map(({ name, route, subpages }) => ({
      text: name,
      link: `/${route}`,
      ...subpages.length > 0 &&
        { collapsed: true, items: subpages.map(({ route, title }) => ({ text: title, link: `/${route}` })) }
    }))
  }))
  return { pages: [{ route: "api/index", text: indexPage(modules) }, ...pages], sidebar }
}
