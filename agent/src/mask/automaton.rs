//! Finds many texts at once, as Aho and Corasick do, and says of every place how much may
//! still become one of them: that is what a stream has to hold back.

use std::collections::VecDeque;

pub(super) const ROOT: u32 = 0;

/// From so many texts on a table of their first two bytes is worth its 256 KiB.
const MANY: usize = if cfg!(test) { 20 } else { 500 };

#[derive(Debug)]
pub(super) struct Automaton {
    nodes: Vec<Node>,
    /// Children of the root by their byte, [`ROOT`] where there is none.
    first: [u32; 256],
    /// Their children likewise, by both bytes; empty unless there are [`MANY`] texts.
    second: Vec<[u32; 256]>,
}

/// The beginning of a text. Most have one child, so children are a list.
#[derive(Debug, Default)]
struct Node {
    byte: u8,
    /// [`ROOT`] ends the list.
    child: u32,
    sibling: u32,
    /// The longest proper suffix that is the beginning of a text.
    fail: u32,
    depth: u32,
    /// Length of the longest text that ends here, 0 where none does.
    longest: u32,
}

impl Automaton {
    /// Of texts that are not empty.
    pub(super) fn new(texts: &[Vec<u8>]) -> Self {
        let second = vec![[ROOT; 256]; if texts.len() < MANY { 0 } else { 256 }];
        let mut automaton = Self { nodes: vec![Node::default()], first: [ROOT; 256], second };
        texts.iter().for_each(|text| automaton.insert(text));
        automaton.link();
        automaton
    }

    /// Takes bytes until a text ends: how many it took, and the length of the longest text that ends there.
    /// None where it took all, and none did.
    pub(super) fn find(&self, state: &mut u32, bytes: &[u8]) -> Option<(usize, usize)> {
        let mut at = 0;
        loop {
            if *state == ROOT {
                at += bytes[at..].iter().position(|byte| self.first[*byte as usize] != ROOT)?;
            }
            *state = self.step(*state, *bytes.get(at)?);
            at += 1;
            if let longest @ 1.. = self.nodes[*state as usize].longest {
                return Some((at, longest as usize));
            }
        }
    }

    fn step(&self, mut state: u32, byte: u8) -> u32 {
        loop {
            match self.child(state, byte) {
                ROOT if state == ROOT => return ROOT,
                ROOT => state = self.nodes[state as usize].fail,
                next => return next,
            }
        }
    }

    pub(super) fn depth(&self, state: u32) -> usize {
        self.nodes[state as usize].depth as usize
    }

    fn insert(&mut self, text: &[u8]) {
        let mut at = ROOT;
        for &byte in text {
            at = match self.child(at, byte) {
                ROOT => self.add(at, byte),
                next => next,
            }
        }
        let node = &mut self.nodes[at as usize];
        node.longest = node.depth;
    }

    fn add(&mut self, at: u32, byte: u8) -> u32 {
        let new = self.nodes.len() as u32;
        let parent = &mut self.nodes[at as usize];
        let (depth, sibling) = (parent.depth + 1, std::mem::replace(&mut parent.child, new));
        if let Some(children) =
            self.second.get_mut(parent.byte as usize).filter(|_| parent.depth == 1)
        {
            children[byte as usize] = new;
        }
        self.nodes.push(Node { byte, sibling, depth, ..Node::default() });
        if at == ROOT {
            self.first[byte as usize] = new;
        }
        new
    }

    /// Sets the failure links, breadth first: a node's link is shallower than it.
    fn link(&mut self) {
        let mut queue = VecDeque::from([ROOT]);
        while let Some(at) = queue.pop_front() {
            let mut child = self.nodes[at as usize].child;
            while child != ROOT {
                let byte = self.nodes[child as usize].byte;
                let fail = match at {
                    ROOT => ROOT,
                    _ => self.step(self.nodes[at as usize].fail, byte),
                };
                let longest = self.nodes[fail as usize].longest;
                let node = &mut self.nodes[child as usize];
                node.fail = fail;
                node.longest = node.longest.max(longest);
                queue.push_back(child);
                child = node.sibling;
            }
        }
    }

    /// [`ROOT`] where there is none.
    fn child(&self, at: u32, byte: u8) -> u32 {
        if at == ROOT {
            return self.first[byte as usize];
        }
        let parent = &self.nodes[at as usize];
        if let Some(children) = self.second.get(parent.byte as usize).filter(|_| parent.depth == 1)
        {
            return children[byte as usize];
        }
        let mut child = parent.child;
        while child != ROOT && self.nodes[child as usize].byte != byte {
            child = self.nodes[child as usize].sibling;
        }
        child
    }
}
